{{- $backup := .Values.backup }}
{{- if and $backup.to $backup.claim }}
{{- fail "give backup.to or backup.claim, not both" }}
{{- end }}
{{- if or $backup.to $backup.claim }}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "raftstate.metadata" (list . "backup" "-backup") | nindent 2 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ int64 $backup.deadlineSeconds }}
      template:
        metadata:
          labels:
            {{- include "raftstate.selector" (list . "backup") | nindent 12 }}
        spec:
          {{- include "raftstate.pod" . | nindent 10 }}
          restartPolicy: Never
          {{- with $backup.serviceAccount }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          containers:
            - name: backup
              args:
                - backup
                - {{ $backup.to | default (printf "/backup/%s" (include "raftstate.name" .)) | quote }}
                - --keep={{ int $backup.keep }}
                {{- with $backup.fullEvery }}
                - --full-every={{ . }}
                {{- end }}
                {{- if not $backup.withUsers }}
                - --open
                {{- end }}
                {{- if and $backup.to $backup.serviceAccount }}
                - --machine-identity
                {{- end }}
              {{- include "raftstate.container" . | nindent 14 }}
              {{- with $backup.envSecret }}
              envFrom: [{secretRef: {name: {{ quote . }}}}]
              {{- end }}
              resources: {{ toJson $backup.resources }}
              volumeMounts:
                {{- include "raftstate.mounts" . | nindent 16 }}
                {{- if $backup.claim }}
                - {name: backup, mountPath: /backup}
                {{- end }}
          volumes:
            {{- include "raftstate.volumes" (list . "client") | nindent 12 }}
            {{- with $backup.claim }}
            - {name: backup, persistentVolumeClaim: {claimName: {{ quote . }}}}
            {{- end }}
{{- end }}
