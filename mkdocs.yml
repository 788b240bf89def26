# `make docs` builds the site into site/, and `make docs-serve` previews it. CONTRIBUTING.md explains how to write a page.
site_name: Quorate
site_description: Distributed locks, elections, queues and replicated Python objects, with etcd, ZooKeeper and Consul APIs.
strict: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # Use system fonts, so that the site makes no request to a third party.
  logo: assets/logo.svg # scripts/docs/theme.py publishes the console's logo here.
  favicon: assets/logo.svg
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: custom
      accent: custom
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: custom
      accent: custom
      toggle: { icon: material/weather-sunny, name: Switch to light mode }
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.prune # Rendering the other tabs' navigation into every page takes a tenth of the build time.
    - navigation.sections
    - navigation.tabs
    - search.highlight

extra_css:
  - style.css

extra_javascript:
  - accessibility.js
  - theme.js

hooks:
  - scripts/docs/chinese_search.py
  - scripts/docs/players.py
  - scripts/docs/reference.py
  - scripts/docs/source_pages.py
  - scripts/docs/laboratory.py # It links to the pages of the previous hook.
  - scripts/docs/theme.py

plugins:
  - search:
      # Split at punctuation, and at the zero-width spaces that jieba inserts between Chinese words. A query such as
      # "Paxos算法" has no such spaces, so also split where Latin and Chinese characters meet.
      separator: '[\s\u200b\-,:;!?=\[\]()"/、。，：；！？（）“”]+|\.(?!\d)|(?<=\w)(?=[\u4e00-\u9fff])|(?<=[\u4e00-\u9fff])(?=\w)'
      jieba_dict_user: scripts/docs/jieba_terms.txt
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            extensions: [scripts/docs/python_api.py]
            docstring_section_style: list
            docstring_options: { returns_named_value: false, returns_multiple_items: false }
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            line_length: 100
            members_order: source
            separate_signature: true
            show_attribute_values: false
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - pymdownx.details
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 4
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # the same anchors as GitHub

nav:
  - Home: index.md
  - Getting started:
      - getting-started/index.md
      - getting-started/locks-and-queues.md
      - getting-started/background-jobs.md
      - getting-started/objects.md
      - getting-started/two-databases.md
      - getting-started/replace-etcd-or-zookeeper.md
  # scripts/docs/source_pages.py publishes the READMEs of examples/ under this name.
  - Examples: examples.md
  - Guides:
      - guides/index.md
      - Python client:
          - guides/connect.md
          - guides/keys.md
          - guides/locks.md
          - guides/leader-election.md
          - guides/jobs.md
          - guides/queues.md
          - guides/queue-operations.md
          - guides/scheduled-jobs.md
          - guides/celery-beat.md
          - guides/django.md
          - guides/live-configuration.md
          - guides/rate-limits.md
          - guides/service-discovery.md
          - guides/barriers-and-counters.md
          - guides/retries.md
          - guides/tracing.md
      - Your SQL databases:
          - guides/sql-consistency.md
          - guides/sql-guarantees.md
          - guides/custom-participant.md
      - Replicated classes:
          - guides/objects.md
          - guides/object-transactions.md
          - guides/object-queries.md
          - guides/object-tasks.md
          - guides/object-activities.md
          - guides/object-values.md
          - guides/object-testing.md
          - guides/object-watches.md
          - guides/object-http.md
          - guides/object-archive.md
          - guides/object-inheritance.md
          - guides/object-repair.md
          - guides/object-upgrades.md
          - guides/object-old-clients.md
          - guides/read-consistency.md
          - guides/eventual-objects.md
          - guides/state-machines.md
      - Tools:
          - guides/shell.md
          - guides/console.md
      - Testing:
          - guides/testing.md
          - guides/laboratory.md
          - guides/simulate.md
          - guides/simulate-your-code.md
          - guides/check-histories.md
      - Switch to Quorate:
          - guides/from-celery.md
          - guides/from-redis.md
          - guides/from-kazoo.md
          - guides/from-python-etcd3.md
  - Operations:
      - operations/index.md
      - operations/deploy.md
      - operations/kubernetes.md
      - operations/tls.md
      - operations/reverse-proxy.md
      - operations/access-control.md
      - operations/outbound.md
      - operations/zookeeper-acls.md
      - operations/consul-acls.md
      - operations/monitor.md
      - operations/availability.md
      - operations/doctor.md
      - operations/backup.md
      - operations/upgrade.md
      - operations/members.md
      - operations/services.md
      - operations/consul-dns.md
      - operations/sharding.md
      - operations/data-nodes.md
      - operations/tuning.md
      - operations/migrate-from-etcd.md
      - operations/migrate-from-zookeeper.md
      - operations/migrate-from-consul.md
      - operations/consul-agent.md
      - operations/troubleshoot.md
      - operations/transactions-in-doubt.md
      - operations/disaster-recovery.md
      - operations/shard-recovery.md
  - Concepts:
      - concepts/index.md
      - concepts/consistency-models.md
      - concepts/cap.md
      - concepts/replication.md
      - concepts/quorums.md
      - concepts/logical-clocks.md
      - concepts/paxos.md
      - concepts/raft.md
      - concepts/zab.md
      - concepts/two-phase-commit.md
      - concepts/sagas.md
      - concepts/state-machines.md
      - concepts/failure-detection.md
      - concepts/leases.md
      - concepts/sharding.md
      - concepts/crdts.md
      - concepts/choosing.md
      - concepts/exercises.md
  - Reference:
      - reference/index.md
      - Python API:
          - reference/python/client.md
          - reference/python/recipes.md
          - reference/python/twophase.md
          - reference/python/objects.md
          - reference/python/crdt.md
          - reference/python/state-machines.md
          - reference/python/testing.md
          - reference/python/simulation.md
      - reference/errors.md
      - reference/stability.md
      - reference/known-issues.md
      - reference/cli.md
      - reference/configuration.md
      - reference/metrics.md
      - reference/conditions.md
      - reference/admin-api.md
      - reference/limits.md
      - reference/etcd.md
      - reference/zookeeper.md
      - reference/consul.md
      - reference/consul-agent.md
      - reference/consul-checks.md
      - reference/benchmarks.md
      - reference/survey.md
      - reference/glossary.md
  - Internals:
      - internals/index.md
      - internals/objects.md
      - internals/design.md
      - internals/flow-control.md
      - internals/storage.md
      - internals/formats.md
      - internals/protocols.md
      - internals/membership.md
      - internals/leadership.md
      - internals/http2.md
      - internals/simulator.md
      - Test evidence: internals/evidence.md
      - internals/add-a-service.md
      - internals/dependencies.md
      - internals/releasing.md
  - 中文:
      - 入门:
          - zh/getting-started/index.md
          - zh/getting-started/locks-and-queues.md
          - zh/getting-started/background-jobs.md
          - zh/getting-started/objects.md
          - zh/getting-started/two-databases.md
          - zh/getting-started/replace-etcd-or-zookeeper.md
      - 示例: zh/examples.md
      - 概念:
          - zh/concepts/index.md
          - zh/concepts/consistency-models.md
          - zh/concepts/cap.md
          - zh/concepts/replication.md
          - zh/concepts/quorums.md
          - zh/concepts/logical-clocks.md
          - zh/concepts/paxos.md
          - zh/concepts/raft.md
          - zh/concepts/zab.md
          - zh/concepts/two-phase-commit.md
          - zh/concepts/sagas.md
          - zh/concepts/state-machines.md
          - zh/concepts/failure-detection.md
          - zh/concepts/leases.md
          - zh/concepts/sharding.md
          - zh/concepts/crdts.md
          - zh/concepts/choosing.md
          - zh/concepts/exercises.md
      - zh/guides/laboratory.md
