# A name for each node. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "raftstate.metadata" (list . "node" "-nodes") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "raftstate.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: client, port: 7001, targetPort: client}
    - {name: peer, port: 7101, targetPort: peer}
    - {name: metrics, port: 7201, targetPort: metrics}
    - {name: streams, port: 7301, targetPort: streams}
    {{- if (.Values.etcd).json }}
    - {name: etcd-json, port: 7401, targetPort: etcd-json}
    {{- end }}
---
# Any ready node, for gRPC clients that take a single address.
apiVersion: v1
kind: Service
metadata:
  {{- include "raftstate.metadata" (list . "node" "") | nindent 2 }}
spec:
  selector:
    {{- include "raftstate.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: client, port: 7001, targetPort: client}
    {{- if (.Values.etcd).json }}
    - {name: etcd-json, port: 7401, targetPort: etcd-json}
    {{- end }}
