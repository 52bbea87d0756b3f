{{- if include "raftstate.hasUpdater" . }}
{{- $name := include "raftstate.name" . }}
{{- $metadata := include "raftstate.metadata" (list . "updater" "-updater") }}
{{- $selector := include "raftstate.selector" (list . "updater") }}
{{- $pods := list }}
{{- range until (int .Values.nodes) }}
{{- $pods = append $pods (printf "%s-%d" $name .) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- $metadata | nindent 2 }}
spec:
  replicas: 1
  # Its pod is ready only when all nodes have restarted.
  progressDeadlineSeconds: 3600
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $selector | nindent 8 }}
    spec:
      {{- include "raftstate.pod" . | fromYaml | merge (dict "automountServiceAccountToken" true) | toYaml | nindent 6 }}
      serviceAccountName: {{ $name }}-updater
      # It has nothing to save.
      terminationGracePeriodSeconds: 1
      containers:
        - name: updater
          command:
            - python3
            - -c
            - |
              {{- .Files.Get "updater.py" | trim | nindent 14 }}
          args: {{ list .Release.Namespace $name (include "raftstate.nodePod" . | sha256sum) "/status/done" | toJson }}
          {{- omit (include "raftstate.container" . | fromYaml) "env" | toYaml | nindent 10 }}
          readinessProbe:
            exec: {command: [test, -e, /status/done]}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 1
          resources: {{ toJson (.Values.updater).resources }}
          volumeMounts: [{name: status, mountPath: /status}]
      volumes: [{name: status, emptyDir: {}}]
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name }}], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets/status], resourceNames: [{{ $name }}], verbs: [patch]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-founded], verbs: [get, patch]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get, delete]}
  - {apiGroups: [""], resources: [pods/eviction], resourceNames: {{ toJson $pods }}, verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-updater}
subjects: [{kind: ServiceAccount, name: {{ $name }}-updater, namespace: {{ quote .Release.Namespace }}}]
{{- end }}
