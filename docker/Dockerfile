# The image of a raftstate node. `python -m cluster image` puts the wheels beside this file, and builds the image.
ARG BASE=python:3.13-slim
FROM ${BASE}
COPY wheels /wheels
# A new volume at /data gets the folder `state` from this image. If the folder is missing because a disk is not
# mounted, the node refuses to start.
RUN python3 -m venv /opt/raftstate \
 && /opt/raftstate/bin/pip install --quiet --no-cache-dir --no-index --find-links /wheels 'raftstate[backup,ui]' \
 && ln -s /opt/raftstate/bin/raftstate /usr/local/bin/ \
 && useradd --uid 10001 --no-create-home raftstate \
 && install -d -m 0700 -o raftstate -g raftstate /data /data/state
USER 10001
# The address for probes and metrics. It does not depend on the address for clients.
ENV RAFTSTATE_LISTEN_METRICS=0.0.0.0:7200
HEALTHCHECK --interval=10s --timeout=40s --retries=12 CMD ["/opt/raftstate/bin/python", "-c", "import http.client, os, ssl; tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT); tls.check_hostname = False; tls.verify_mode = ssl.CERT_NONE; address = os.environ['RAFTSTATE_LISTEN_METRICS']; node = http.client.HTTPSConnection(address, timeout=30, context=tls) if os.environ.get('RAFTSTATE_TLS') else http.client.HTTPConnection(address, timeout=30); node.request('GET', '/livez'); exit(node.getresponse().status != 200)"]
ENTRYPOINT ["raftstate"]
CMD ["serve", "--data", "/data/state"]
