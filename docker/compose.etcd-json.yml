# etcd's v3 API and its JSON gateway: docker compose -f compose.yml -f compose.etcd-json.yml up -d
#
# N1_JSON_PORT must be N1_PORT + 400, and so on, because the nodes tell their clients these ports.
x-settings: &settings
  RAFTSTATE_ETCD_API: "true"
  RAFTSTATE_ETCD_JSON_OFFSET: "400"

services:
  n1:
    environment: *settings
    ports: ["127.0.0.1:${N1_JSON_PORT:-7401}:7401"]
  n2:
    environment: *settings
    ports: ["127.0.0.1:${N2_JSON_PORT:-7402}:7402"]
  n3:
    environment: *settings
    ports: ["127.0.0.1:${N3_JSON_PORT:-7403}:7403"]
