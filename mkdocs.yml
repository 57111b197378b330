# `make docs` builds the site into site/. Pages keep their places in the repository: docs/site.py says how.
site_name: decent-opt
site_description: Data-parallel training over slow networks for PyTorch
docs_dir: docs
site_dir: site
strict: true
use_directory_urls: false # so that links work without a web server
hooks: [docs/site.py]
extra_css: [wide.css]

theme:
  name: material
  font: false # nothing is fetched from elsewhere
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default, primary: indigo }
    - { media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo }
  features: [navigation.sections, navigation.footer, navigation.top, content.code.copy, search.highlight]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - tables
  - toc: { permalink: true }
  - pymdownx.superfences
  - pymdownx.highlight

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_options: { warnings: false }
            filters: ["!^_"]
            heading_level: 2
            line_length: 100
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: false

nav:
  - Overview: README.md
  - Guide:
      - docs/quickstart.md
      - docs/two-hosts.md
      - docs/fine-tune.md
      - docs/choose.md
      - docs/checkpoint.md
  - Methods:
      - allreduce: docs/how-it-works.md
      - sparse: docs/sparse.md
      - cpd: docs/local-steps.md
      - docs/papers.md
      - docs/benchmarks.md
  - Frameworks:
      - docs/support.md
      - DDP: docs/ddp.md
      - docs/sharding.md
      - docs/deepspeed.md
      - docs/accelerate.md
      - Trainer and TRL: docs/trainer.md
      - docs/horovod.md
      - docs/programs.md
      - docs/python-api.md
  - Running a job:
      - docs/configuration.md
      - docs/plan.md
      - docs/recipes.md
      - docs/multi-node.md
      - docs/recovery.md
      - docs/elastic.md
      - docs/troubleshooting.md
      - SECURITY.md
  - Reference:
      - sparse: decent_opt/sparse/README.md
      - Local steps: decent_opt/local_steps/README.md
      - m/n blocks: decent_opt/sparsification/README.md
      - Integrations: integrations/README.md
      - Planner: decent_opt/planner/README.md
      - Report and metrics: decent_opt/monitoring/README.md
      - Recipes: recipes/README.md
      - Launch scripts and rented hosts: recipes/launch/README.md
      - tests/README.md
  - Development:
      - docs/architecture.md
      - CONTRIBUTING.md
      - CHANGELOG.md
  - Measurements:
      - benchmarks/README.md
      - benchmarks/results/second_host.md
      - benchmarks/second_host/PROTOCOL.md
      - benchmarks/results/time_to_quality.md
      - benchmarks/time_to_quality/PROTOCOL.md
      - benchmarks/results/usual_rate.md
      - benchmarks/sft/README.md
      - benchmarks/gpu/README.md
      - benchmarks/MEASUREMENTS.md
