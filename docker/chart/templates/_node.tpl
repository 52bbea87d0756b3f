{{/* The variables with the settings of a node. */}}
{{- define "raftstate.nodeSettings" -}}
{{- $name := include "raftstate.name" . -}}
- {name: RAFTSTATE_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: RAFTSTATE_CLUSTER__CLUSTER_ID, value: {{ include "raftstate.clusterId" . | quote }}}
# Every pod knows all members, so one with an empty volume asks the others before it does anything.
- {name: RAFTSTATE_CLUSTER__MEMBERS, value: {{ include "raftstate.members" . | quote }}}
# This comes from a ConfigMap, so that changing it restarts no pod.
- {name: RAFTSTATE_JOIN, valueFrom: {configMapKeyRef: {name: {{ $name }}-founded, key: founded}}}
{{- if not .Values.tls.enabled }}
- {name: RAFTSTATE_INSECURE, value: "true"}
{{- end }}
{{- /* A new volume lacks the node's folder, and no pod starts without its volume. */}}
{{- $defaults := dict "bootstrap" true "listen_client" "0.0.0.0:7001" "listen_peer" "0.0.0.0:7101" "listen_metrics" "0.0.0.0:7201" "listen_streams" "0.0.0.0:7301" }}
{{- /* In parentheses, because with --reuse-values, the values of an older chart have no `etcd`. */}}
{{- $etcd := dict }}
{{- if (.Values.etcd).json }}
{{- $etcd = dict "etcd_api" true "etcd_json_offset" 400 }}
{{- else if (.Values.etcd).api }}
{{- $etcd = dict "etcd_api" true }}
{{- end }}
{{- range $key, $_ := .Values.settings }}
{{- if hasKey $etcd (lower $key) }}
{{- fail (printf "settings.%s: etcd.api or etcd.json sets this; leave it out" $key) }}
{{- end }}
{{- end }}
{{- range $key, $value := mergeOverwrite $defaults $etcd .Values.settings }}
{{- if has (lower $key) (list "name" "join" "data_dir" "tls" "cluster" "cluster__members" "cluster__cluster_id") }}
{{- fail (printf "settings.%s: the chart sets this itself; leave it out" $key) }}
{{- end }}
{{- /* Helm reads numbers as floats, and would print a large one with an exponent. */}}
- {name: RAFTSTATE_{{ upper $key }}, value: {{ ternary (int64 $value) $value (kindIs "float64" $value) | quote }}}
{{- end }}
{{- end -}}

{{/* The template for the pods of the nodes. */}}
{{- define "raftstate.nodePod" -}}
{{- /* With --reuse-values, the values of an older chart have no `restore`. */}}
{{- $restore := .Values.restore | default dict }}
{{- if and (or $restore.claim $restore.time) (not $restore.from) }}
{{- fail "give restore.from, or the cluster would begin empty" }}
{{- end }}
{{- if and $restore.from (ne (hasPrefix "/" $restore.from) (not (empty $restore.claim))) }}
{{- fail "restore.from is a bucket without restore.claim, or a folder below /backup with it" }}
{{- end }}
{{- $selector := include "raftstate.selector" (list . "node") }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled -}}
metadata:
  labels:
    {{- $selector | nindent 4 }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  {{- include "raftstate.pod" . | nindent 2 }}
  {{- with .Values.priorityClassName }}
  priorityClassName: {{ quote . }}
  {{- end }}
  # A leader hands over before it stops.
  terminationGracePeriodSeconds: 30
  affinity:
    podAntiAffinity:
      {{- if eq .Values.antiAffinity "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector: {matchLabels: {{ fromYaml $selector | toJson }}}
      {{- end }}
      preferredDuringSchedulingIgnoredDuringExecution:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - weight: 100
          podAffinityTerm:
            topologyKey: {{ . }}
            labelSelector: {matchLabels: {{ fromYaml $selector | toJson }}}
        {{- end }}
  {{- if $restore.from }}
  {{- with $restore.serviceAccount }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  # No probe limits how long this takes, and the node doesn't see the bucket's secret.
  initContainers:
    - name: restore
      args:
        - restore
        - {{ quote $restore.from }}
        - /data/state
        - --if-new
        {{- with $restore.time }}
        - {{ printf "--time=%s" . | quote }}
        {{- end }}
        {{- if and $restore.serviceAccount (not $restore.claim) }}
        - --machine-identity
        {{- end }}
      {{- include "raftstate.container" . | nindent 6 }}
        {{- include "raftstate.nodeSettings" . | nindent 8 }}
      {{- with $restore.envSecret }}
      # Optional, so that pods still start after the secret is deleted.
      envFrom: [{secretRef: {name: {{ quote . }}, optional: true}}]
      {{- end }}
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /data}
        {{- include "raftstate.mounts" . | nindent 8 }}
        {{- if $restore.claim }}
        - {name: backup, mountPath: /backup, readOnly: true}
        {{- end }}
  {{- end }}
  containers:
    - name: node
      args: [serve, --data, /data/state]
      {{- include "raftstate.container" . | nindent 6 }}
        {{- include "raftstate.nodeSettings" . | nindent 8 }}
      ports:
        - {name: client, containerPort: 7001}
        - {name: peer, containerPort: 7101}
        - {name: metrics, containerPort: 7201}
        - {name: streams, containerPort: 7301}
        {{- if (.Values.etcd).json }}
        - {name: etcd-json, containerPort: 7401}
        {{- end }}
      # After a crash, a node may check its files for minutes before it opens a port.
      startupProbe:
        httpGet: {path: /livez, port: metrics, scheme: {{ $scheme }}}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 1800
      # A restart doesn't mend a slow disk, and an answer may have to wait for that disk.
      livenessProbe:
        httpGet: {path: /livez, port: metrics, scheme: {{ $scheme }}}
        periodSeconds: 10
        timeoutSeconds: 30
        failureThreshold: 12
      readinessProbe:
        httpGet: {path: /readyz, port: metrics, scheme: {{ $scheme }}}
        periodSeconds: 2
        timeoutSeconds: 5
      resources: {{ toJson .Values.resources }}
      volumeMounts:
        - {name: data, mountPath: /data}
        {{- include "raftstate.mounts" . | nindent 8 }}
  volumes:
    {{- include "raftstate.volumes" (list . "node") | nindent 4 }}
    {{- with $restore.claim }}
    - {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}, readOnly: true}}
    {{- end }}
{{- end -}}
