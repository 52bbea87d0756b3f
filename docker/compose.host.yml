# The nodes' metrics and TCP streams on this machine: docker compose -f compose.yml -f compose.host.yml up -d
#
# They are not in compose.yml, so that N1_PORT to N3_PORT are all that a second project must set there.
# A stream has the same port inside and outside its container, because the node tells its clients that port.
services:
  n1:
    environment:
      RAFTSTATE_LISTEN_STREAMS: 0.0.0.0:${N1_STREAM_PORT:-7301}
    ports:
      - 127.0.0.1:${N1_METRICS_PORT:-7201}:7200
      - 127.0.0.1:${N1_STREAM_PORT:-7301}:${N1_STREAM_PORT:-7301}
  n2:
    environment:
      RAFTSTATE_LISTEN_STREAMS: 0.0.0.0:${N2_STREAM_PORT:-7302}
    ports:
      - 127.0.0.1:${N2_METRICS_PORT:-7202}:7200
      - 127.0.0.1:${N2_STREAM_PORT:-7302}:${N2_STREAM_PORT:-7302}
  n3:
    environment:
      RAFTSTATE_LISTEN_STREAMS: 0.0.0.0:${N3_STREAM_PORT:-7303}
    ports:
      - 127.0.0.1:${N3_METRICS_PORT:-7203}:7200
      - 127.0.0.1:${N3_STREAM_PORT:-7303}:${N3_STREAM_PORT:-7303}
