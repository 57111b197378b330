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
  - Start:
      - docs/start.md
      - docs/allreduce.md
      - docs/choose.md
      - docs/slow_links.md
      - docs/run.md
      - docs/report.md
      - docs/fine-tuning.md
      - docs/recipes.md
      - docs/clusters.md
  - From your framework:
      - docs/layouts.md
      - DDP: docs/ddp.md
      - FSDP2: docs/fsdp.md
      - DeepSpeed: docs/deepspeed.md
      - DeepSpeed's 1-bit Adam: docs/onebit_adam.md
      - Accelerate: docs/accelerate.md
      - Hugging Face Trainer: docs/trainer.md
      - Horovod: docs/horovod.md
  - Look it up:
      - docs/configuration.md
      - docs/rounds.md
      - docs/checkpoint.md
      - docs/gpu.md
      - docs/faults.md
      - docs/machines.md
      - docs/compression.md
      - docs/compressed_gradients.md
      - docs/extend.md
  - Figures and theory:
      - docs/results.md
      - docs/adamw.md
      - docs/local_adamw.md
      - docs/papers.md
  - Develop:
      - docs/architecture.md
      - CONTRIBUTING.md
      - CHANGELOG.md
