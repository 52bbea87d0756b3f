# etcd's v3 API on the clients' ports: docker compose -f compose.yml -f compose.etcd-grpc.yml up -d
x-settings: &settings
  RAFTSTATE_ETCD_API: "true"

services:
  n1: {environment: *settings}
  n2: {environment: *settings}
  n3: {environment: *settings}
