# Three nodes on this machine. docs/operations/docker.md says how to use them.
#
# Clients on this machine use 127.0.0.1:7001-7003. The nodes advertise these addresses.
# Clients in containers join the network `clients`, and use raftstate://n1:7001,n2:7002,n3:7003.
x-node: &node
  image: ${RAFTSTATE_IMAGE:-raftstate}
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s

x-settings: &settings
  RAFTSTATE_URL: n1:7001,n2:7002,n3:7003  # for commands in these containers
  RAFTSTATE_INSECURE: "true"
  RAFTSTATE_BOOTSTRAP: "true"
  RAFTSTATE_REQUIRE_DATA: "true"
  RAFTSTATE_CLUSTER__CLUSTER_ID: "0x30d38085cfdc1c6b"
  RAFTSTATE_CLUSTER__MEMBERS: >-
    [{"id": 1, "name": "n1", "peer_address": "p1:7101", "client_address": "127.0.0.1:${N1_PORT:-7001}"},
     {"id": 2, "name": "n2", "peer_address": "p2:7102", "client_address": "127.0.0.1:${N2_PORT:-7002}"},
     {"id": 3, "name": "n3", "peer_address": "p3:7103", "client_address": "127.0.0.1:${N3_PORT:-7003}"}]

services:
  n1:
    <<: *node
    environment:
      <<: *settings
      RAFTSTATE_NAME: n1
      RAFTSTATE_LISTEN_CLIENT: 0.0.0.0:7001
      RAFTSTATE_ADVERTISE: 127.0.0.1:${N1_PORT:-7001}
      RAFTSTATE_LISTEN_PEER: 0.0.0.0:7101
    ports: ["127.0.0.1:${N1_PORT:-7001}:7001"]
    volumes: ["n1:/data"]
    networks: {clients: {}, peers: {aliases: [p1]}}
  n2:
    <<: *node
    environment:
      <<: *settings
      RAFTSTATE_NAME: n2
      RAFTSTATE_LISTEN_CLIENT: 0.0.0.0:7002
      RAFTSTATE_ADVERTISE: 127.0.0.1:${N2_PORT:-7002}
      RAFTSTATE_LISTEN_PEER: 0.0.0.0:7102
    ports: ["127.0.0.1:${N2_PORT:-7002}:7002"]
    volumes: ["n2:/data"]
    networks: {clients: {}, peers: {aliases: [p2]}}
  n3:
    <<: *node
    environment:
      <<: *settings
      RAFTSTATE_NAME: n3
      RAFTSTATE_LISTEN_CLIENT: 0.0.0.0:7003
      RAFTSTATE_ADVERTISE: 127.0.0.1:${N3_PORT:-7003}
      RAFTSTATE_LISTEN_PEER: 0.0.0.0:7103
    ports: ["127.0.0.1:${N3_PORT:-7003}:7003"]
    volumes: ["n3:/data"]
    networks: {clients: {}, peers: {aliases: [p3]}}

volumes: {n1: {}, n2: {}, n3: {}}

networks:
  clients: {}
  peers: {internal: true}  # to cut a node off: docker network disconnect
