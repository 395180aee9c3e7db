# The configuration of the site that `make docs` builds with Zensical. tools/docs copies it beside the pages.
#
# A new page in a folder of docs/ needs no change here: the patterns in `nav` find it.

site_name: BBQ
docs_dir: pages
site_dir: site
# Each link names a file, so the pages also open from a disk, and relative paths in raw HTML stay right.
use_directory_urls: false

nav:
  - Home:
      - README.md
      - Contents: docs/README.md
      - Changelog: CHANGELOG.md
      - Security policy: SECURITY.md
  - Tutorial: docs/tutorial.md
  - Guides:
      - docs/guides/tasks.md
      - docs/guides/*.md
  - Clients:
      - Python:
          - Overview: clients/python/README.md
          - API reference: clients/python/api.md
      - TypeScript:
          - Overview: clients/typescript/README.md
          - API reference:
              - Modules: clients/typescript/api/README.md
              - Client: clients/typescript/api/index/
              - Testing: clients/typescript/api/testing/
      - Go:
          - Overview: clients/go/README.md
          - API reference: clients/go/api.md
      - Java:
          - Overview: clients/java/README.md
          - API reference: clients/java/api/index.html
      - Rust:
          - Overview: clients/rust/README.md
          - API reference: clients/rust/api/bbq_client/index.html
  - Operations:
      - deploy/README.md
      - docs/operations/*.md
  - Reference:
      - docs/reference/*.md
  - Internals:
      - CONTRIBUTING.md
      - docs/internals/*.md

theme:
  # The theme would load its fonts from another host.
  font: false
  features: [content.code.copy, navigation.sections, navigation.tabs, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default }
    - { media: "(prefers-color-scheme: dark)", scheme: slate }

# Only what a git host also renders, with the same anchors for headings.
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      slugify: { object: pymdownx.slugs.slugify, kwds: { case: lower } }

plugins:
  - search
  - literate-nav
  - mkdocstrings:
      handlers:
        python:
          # Relative to the copy of this file.
          paths: [../../clients/python/src]
          options:
            filters: ["!^_"]
            # Shows a class with the parameters and defaults of its constructor.
            merge_init_into_class: true
            inherited_members: true
            members_order: source
            separate_signature: true
            # A search result then says which class a member belongs to.
            show_object_full_path: true
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
