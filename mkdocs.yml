site_name: ddjax
site_description: A simulator for federated and decentralized learning, written in JAX
strict: true
theme:
  name: material
  font: false # nothing is loaded from elsewhere
  features: [navigation.sections, navigation.top, toc.follow, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: { icon: material/weather-sunny, name: Light }
extra_css: [stylesheets/notebooks.css, stylesheets/tables.css]
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
markdown_extensions:
  - admonition
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # the names of headings that links use on GitHub too
  - pymdownx.highlight
  - pymdownx.superfences
  - pymdownx.snippets: { check_paths: true }
plugins:
  - search
  - mkdocs-jupyter:
      include: ["notebooks/*.ipynb"]
      execute: true
      allow_errors: false
      cache: false # ddjax may have changed although a notebook has not
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: [docs/lazy_names.py]
            docstring_style: google
            show_root_heading: true
            show_root_full_path: true
            show_source: false
            show_signature_annotations: true
            separate_signature: true
            line_length: 100
            signature_crossrefs: true
            members_order: source
            heading_level: 2
exclude_docs: |
  /*.py
nav:
  - Overview: index.md
  - Start:
      - Getting started: getting_started.md
      - Examples: examples.md
      - Flax tutorial: flax.md
      - Federated learning tutorial: federated_tutorial.md
      - Python interface: python.md
      - Troubleshooting: troubleshooting.md
  - Methods:
      - Algorithms: algorithms.md
      - Distributed distillation: method.md
      - How it works: how_it_works.md
      - Your own consensus rule: consensus.md
      - From a paper to a table: paper_to_table.md
      - Your own algorithm: extending.md
      - Your own components: components.md
  - Data and models:
      - Data: data.md
      - Non-IID partitions: partitions.md
      - Models and local training: models.md
      - Your own loss: own_loss.md
      - PyTorch models: pytorch.md
      - Pretrained models: pretrained.md
  - Conditions:
      - Communication: communication.md
      - Failures and Byzantine robustness: robustness.md
      - Privacy: privacy.md
  - Experiments:
      - Sweeps: experiments.md
      - Figures: figures.md
      - Batch jobs: clusters.md
      - Convergence studies: convergence.md
      - Speed and hardware: execution.md
      - Results: results.md
      - Published experiments: published.md
  - Notebooks:
      - A first network: notebooks/first_network.ipynb
      - Your own data: notebooks/own_data.ipynb
      - Your own algorithm: notebooks/own_algorithm.ipynb
      - A sweep in pandas: notebooks/sweep_pandas.ipynb
  - Reference:
      - Settings: reference/settings.md
      - Packaged flag files: reference/flag_files.md
      - Supported features: reference/support.md
      - Hooks: reference/hooks.md
      - Methods and formulas: reference/methods.md
      - Output files: reference/outputs.md
      - Stored work: reference/stored_work.md
      - Train, sweep and predict: reference/api.md
      - Types: reference/types.md
      - Algorithms: reference/algorithms.md
      - Mixing: reference/mixing.md
      - Graphs: reference/networks.md
      - Models: reference/models.md
      - Data: reference/data.md
      - Learning: reference/learning.md
      - Simulation: reference/simulation.md
      - Experiments: reference/experiments.md
      - Testing: reference/testing.md
