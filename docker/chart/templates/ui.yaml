{{- $ui := .Values.ui }}
{{- $https := and $ui.login $ui.httpsSecret }}
{{- if $ui.enabled }}
{{- if and $ui.login (not $ui.httpsSecret) (not $ui.insecure) }}
{{- fail "with ui.login, tokens travel to the web UI: give ui.httpsSecret, or ui.insecure=true if you trust the network" }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "raftstate.metadata" (list . "ui" "-ui") | nindent 2 }}
spec:
  # Logins are kept in memory, so a second pod would not know them.
  replicas: 1
  selector:
    matchLabels:
      {{- include "raftstate.selector" (list . "ui") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftstate.selector" (list . "ui") | nindent 8 }}
    spec:
      {{- include "raftstate.pod" . | nindent 6 }}
      containers:
        - name: ui
          args:
            - ui
            - --port=8080
            {{- if $ui.login }}
            - --host=0.0.0.0
            - --login
            - {{ if $https }}--https=/https{{ else }}--insecure{{ end }}
            {{- end }}
          {{- include "raftstate.container" . | nindent 10 }}
            - {name: XDG_CONFIG_HOME, value: /tmp}  # for the access token
          {{- with $ui.envSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          ports:
            - {name: pages, containerPort: 8080}
          {{- if $ui.login }}
          readinessProbe:
            tcpSocket: {port: pages}
          {{- end }}
          resources: {{ toJson $ui.resources }}
          volumeMounts:
            {{- include "raftstate.mounts" . | nindent 12 }}
            {{- if $https }}
            - {name: https, mountPath: /https, readOnly: true}
            {{- end }}
      volumes:
        {{- include "raftstate.volumes" (list . "client") | nindent 8 }}
        {{- if $https }}
        - {name: https, secret: {secretName: {{ quote $ui.httpsSecret }}, defaultMode: 288}}
        {{- end }}
{{- if $ui.login }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "raftstate.metadata" (list . "ui" "-ui") | nindent 2 }}
spec:
  selector:
    {{- include "raftstate.selector" (list . "ui") | nindent 4 }}
  ports:
    - {name: pages, port: 8080, targetPort: pages}
{{- end }}
{{- end }}
