{{- $name := include "raftstate.name" . }}
{{- $selector := include "raftstate.selector" (list . "node") }}
{{- $founded := include "raftstate.founded" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "raftstate.metadata" (list . "node" "") | nindent 2 }}
  annotations:
    raftstate/pod: {{ include "raftstate.nodePod" . | sha256sum | quote }}
spec:
  replicas: {{ .Values.nodes }}
  serviceName: {{ $name }}-nodes
  # No node is ready before all have been up, so they must not wait for each other.
  podManagementPolicy: Parallel
  {{- if include "raftstate.hasUpdater" . }}
  # Kubernetes restarts no pod; updater.py does. Server-side apply can't switch an existing set to OnDelete.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: {{ .Values.nodes }}}}
  {{- end }}
  # A node that has lost its volume is ready shortly before it gets its vote back.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    {{- include "raftstate.nodePod" . | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        annotations:
          # Kubernetes refuses any change here. So no tool can give existing volumes other members or another id.
          raftstate/cluster: {{ printf "%v nodes of cluster %s in %s" .Values.nodes (include "raftstate.clusterId" .) .Values.clusterDomain | quote }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "raftstate.metadata" (list . "node" "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "raftstate.metadata" (list . "node" "") | nindent 2 }}
data:
  url: {{ include "raftstate.url" . | quote }}
  # Pods of an older chart read this until they are replaced.
  founded: {{ quote $founded }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "raftstate.metadata" (list . "node" "-founded") | nindent 2 }}
  annotations:
    # A hook, so that neither a rollback nor an uninstall touches it.
    helm.sh/hook: pre-install,pre-upgrade
data:
  founded: {{ quote $founded }}
