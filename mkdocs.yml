# The manual as a site: `make site`. Neither the build nor the pages load anything from other hosts.
site_name: raftstate
site_description: A replicated state store for Python
use_directory_urls: false  # so that the pages also open as files
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks: [tools/docs/site_hooks.py]
extra_css: [site.css]
extra:
  generator: false

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.top, search.highlight, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

plugins:
  - search:
      separator: '[\s\-,:!=\[\]()"`/.]+'

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

nav:
  - How do I ...?: index.md
  - quickstart.md
  - tour.md
  - concepts.md
  - client.md
  - choosing.md
  - replication.md
  - coming-from.md
  - coming-from-etcd.md
  - upgrading.md
  - Models:
      - models/which.md
      - models/typed-jobs.md
      - models/jobs.md
      - models/waits.md
      - models/long-jobs.md
      - models/agent-jobs.md
      - models/payments.md
      - models/replays.md
      - models/deploys.md
      - models/failed-jobs.md
      - models/workflows.md
      - models/conversations.md
      - models/live-chats.md
      - models/agents.md
      - models/memory.md
      - models/sessions.md
      - models/files.md
      - models/together.md
  - Keys:
      - keys/reads.md
      - keys/revisions.md
      - keys/consistency.md
      - keys/transactions.md
      - keys/values.md
      - keys/watches.md
      - keys/leases.md
      - keys/locks.md
      - keys/elections.md
      - keys/mirrors.md
      - keys/discovery.md
      - keys/etcd-api.md
  - Integrations:
      - integrations/langgraph.md
      - integrations/agent-frameworks.md
      - integrations/django.md
      - integrations/fastapi.md
      - integrations/mcp.md
      - integrations/pytest.md
  - Operations:
      - operations/cluster.md
      - operations/sizing.md
      - operations/disks.md
      - operations/clocks.md
      - operations/distance.md
      - operations/docker.md
      - operations/kubernetes.md
      - operations/balancers.md
      - operations/nodes.md
      - operations/replace.md
      - operations/monitoring.md
      - operations/tracing.md
      - operations/backup.md
      - operations/restore.md
      - operations/sqlite.md
      - operations/postgres.md
      - operations/export.md
      - operations/windows.md
      - operations/security.md
      - operations/encryption.md
      - operations/ui.md
      - operations/troubleshooting.md
  - Reference:
      - reference/api/essentials.md
      - reference/api/client.md
      - reference/api/jobs.md
      - reference/api/workflows.md
      - reference/api/conversations.md
      - reference/api/agents.md
      - reference/api/memory.md
      - reference/api/sessions.md
      - reference/api/files.md
      - reference/api/integrations.md
      - reference/api/testing.md
      - reference/cli.md
      - reference/http.md
      - reference/settings.md
      - reference/metrics.md
      - reference/errors.md
      - reference/limits.md
      - reference/job-rules.md
      - reference/agent-rules.md
  - Evidence:
      - evidence/guarantees.md
      - evidence/performance.md
      - evidence/chaos.md
      - evidence/exploration.md
      - evidence/why-own-consensus.md
  - development.md
