# `make site` builds the manual into site/. docs/README.md has the order of its pages.
site_name: Ritornello
site_description: A Raft-replicated store of sessions, with durable functions on top
copyright: Apache License 2.0
use_directory_urls: false  # links also work without a web server
hooks: [docs/website.py]

strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the site loads nothing from other hosts
  logo: &icon api/ritornello_api/console/app/icon.svg
  favicon: *icon
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Use dark colours}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Use light colours}
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - search.highlight
extra_css: [docs/website.css]
extra_javascript: [docs/website.js]

plugins:
  - search:
      separator: '[\s\-,:;=\[\](){}"`/*]+|(?<!\bapp)\.(?!\d)'  # `app.sleep` is one word

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}  # as on GitHub
