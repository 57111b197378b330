# `make docs` builds the site into site/. Pages keep their places in the repository: docs/site.py says how.
site_name: decent-opt
site_description: Data-parallel training over slow networks for PyTorch
docs_dir: docs
site_dir: site
strict: true
hooks: [docs/site.py]
extra_css: [wide.css]

theme:
  name: material
  font: false # nothing is fetched from elsewhere
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default, primary: indigo }
    - { media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo }
  features: [navigation.top, content.code.copy, search.highlight]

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
  - Quickstart: docs/quickstart.md
  - Frameworks:
      - DDP: docs/ddp.md
      - Trainer, TRL and Accelerate: docs/trainer.md
      - Third-party programs: docs/programs.md
      - FSDP2 and DeepSpeed: docs/sharding.md
      - docs/megatron.md
      - verl, Ray and weight exports: docs/rl.md
      - Horovod: docs/horovod.md
  - Guides:
      - Does it help?: docs/compare.md
      - Choosing a method: docs/choose.md
      - docs/multi-node.md
      - docs/checkpoint.md
      - docs/elastic.md
      - docs/recipes.md
      - docs/troubleshooting.md
  - Background:
      - docs/how-it-works.md
      - docs/papers.md
      - docs/benchmarks.md
  - Options and support:
      - docs/configuration.md
      - docs/support.md
      - docs/patches.md
      - SECURITY.md
  - Development:
      - docs/architecture.md
      - CONTRIBUTING.md
      - CHANGELOG.md
