# Backs up the nodes into the folder BACKUP. docs/operations/docker.md says how to use it.
services:
  backup:
    image: ${RAFTSTATE_IMAGE:-raftstate}
    entrypoint: [raftstate, backup]
    command: [/backup, --follow, --every=1d, --keep=14, --full-every=7d]
    environment:
      RAFTSTATE_URL: n1:7001,n2:7002,n3:7003
      RAFTSTATE_TOKEN:  # from your shell, for a cluster with users
    volumes: ["${BACKUP:?set it to the absolute path of the backup}:/backup"]
    networks: [clients]
    restart: unless-stopped
    healthcheck: {disable: true}  # the image's check asks a node
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
