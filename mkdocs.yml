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
      - docs/choose.md
      - docs/fine-tune.md
      - docs/checkpoint.md
  - Reference:
      - Running a job:
          - docs/configuration.md
          - docs/recipes.md
          - docs/multi-node.md
          - docs/rented-hosts.md
          - docs/recovery.md
          - docs/troubleshooting.md
          - SECURITY.md
      - Frameworks:
          - docs/support.md
          - FSDP and ZeRO: docs/sharding.md
          - DDP: docs/ddp.md
          - docs/deepspeed.md
          - docs/accelerate.md
          - Trainer and TRL: docs/trainer.md
          - docs/programs.md
          - docs/megatron.md
          - verl and Ray: docs/rl.md
          - docs/horovod.md
      - Methods:
          - The default method: docs/how-it-works.md
          - Sparse: docs/sparse.md
          - PD-SGDM, CPD-SGDM, m/n blocks: docs/papers.md
      - Speed and quality:
          - docs/compare.md
          - docs/plan.md
          - docs/benchmarks.md
      - Advanced:
          - docs/python-api.md
          - docs/replicas.md
          - docs/local-steps.md
          - docs/local-checkpoints.md
          - docs/elastic.md
  - Development:
      - docs/architecture.md
      - CONTRIBUTING.md
      - CHANGELOG.md
  - Measurements:
      - benchmarks/README.md
      - benchmarks/results/second_host_0.6.0.md
      - benchmarks/second_host/PROTOCOL.md
      - benchmarks/results/time_to_quality.md
      - benchmarks/time_to_quality/PROTOCOL.md
      - benchmarks/results/usual_rate.md
      - benchmarks/sft/README.md
      - benchmarks/gpu_cost/README.md
      - benchmarks/MEASUREMENTS.md
