# Begins a new cluster from the backup in the folder BACKUP. docs/operations/docker.md says how to use it.
#
# Only n1 restores, and only if no node has data. The others fetch the data from it.
services:
  n1:
    entrypoint: [sh, -c, 'raftstate restore /backup /data/state --if-new && exec raftstate serve --data /data/state']
    volumes: ["${BACKUP:?set it to the absolute path of the backup}:/backup:ro"]
