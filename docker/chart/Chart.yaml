apiVersion: v2
name: raftstate
description: A replicated state store for Python, with its backups and its web UI
type: application
# Helm needs SemVer here, which spells a development version with a hyphen.
version: 0.9.0
appVersion: "0.9.0"
kubeVersion: ">=1.25.0-0"
