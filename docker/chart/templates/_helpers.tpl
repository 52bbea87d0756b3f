{{/* Short enough for the suffixes: the name of a CronJob or a StatefulSet may have 52 characters. */}}
{{- define "raftstate.name" -}}
{{- $name := ternary .Release.Name (printf "%s-raftstate" .Release.Name) (contains "raftstate" .Release.Name) -}}
{{- if gt (len $name) 45 -}}
{{- fail (printf "the name %s has more than 45 characters; choose a shorter name for the release" $name) -}}
{{- end -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" $name) -}}
{{- fail (printf "a service can't be called %s; choose a name for the release that begins with a letter and has no dot" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* Takes (list $ COMPONENT). */}}
{{- define "raftstate.selector" -}}
app.kubernetes.io/name: raftstate
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* Takes (list $ COMPONENT SUFFIX). */}}
{{- define "raftstate.metadata" -}}
{{- $root := first . -}}
name: {{ include "raftstate.name" $root }}{{ last . }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "raftstate.selector" (initial .) | nindent 2 }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
{{- end -}}

{{/* Not random: every rendering must give the same id, also one that can't look into the cluster. */}}
{{- define "raftstate.clusterId" -}}
{{- .Values.clusterId | default (printf "0x%s" (printf "%s/%s" .Release.Namespace .Release.Name | sha256sum | trunc 15)) -}}
{{- end -}}

{{/* The host names of the nodes, separated by spaces. */}}
{{- define "raftstate.hosts" -}}
{{- $name := include "raftstate.name" . -}}
{{- range $number := until (int .Values.nodes) -}}
{{ if $number }} {{ end }}{{ $name }}-{{ $number }}.{{ $name }}-nodes.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
{{- end -}}
{{- end -}}

{{- define "raftstate.url" -}}
raftstate://{{ include "raftstate.hosts" . | replace " " ":7001," }}:7001
{{- end -}}

{{- define "raftstate.members" -}}
{{- $members := list -}}
{{- range $number, $host := include "raftstate.hosts" . | splitList " " -}}
{{- $members = append $members (dict "id" (add1 $number) "name" (splitList "." $host | first) "client_address" (printf "%s:7001" $host) "peer_address" (printf "%s:7101" $host)) -}}
{{- end -}}
{{- toJson $members -}}
{{- end -}}

{{/* "true" if the cluster is known to exist. A first install that never ran doesn't count, so an upgrade can repair it. */}}
{{- define "raftstate.founded" -}}
{{- if kindIs "bool" .Values.founded -}}
{{- .Values.founded -}}
{{- else -}}
{{- $name := include "raftstate.name" . -}}
{{- $noted := lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "founded" "false" -}}
{{- $kept := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-founded" $name) | dig "data" "founded" "false" | eq "true" -}}
{{- if and $kept .Release.IsInstall -}}
{{- /* An uninstalled cluster exists for as long as one of its volumes does. */ -}}
{{- $kept = false -}}
{{- range until (int .Values.nodes) -}}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .) -}}
{{- $kept = true -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $ready := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "status" "readyReplicas" 0 -}}
{{- or $kept (eq $noted "true") (gt (int $ready) 0) -}}
{{- end -}}
{{- end -}}

{{/* Empty if not. With --reuse-values, the values of an older chart have no `updater`. */}}
{{- define "raftstate.hasUpdater" -}}
{{- if .Values.updater | default dict | dig "enabled" true }}true{{ end -}}
{{- end -}}

{{/* What all pods share. */}}
{{- define "raftstate.pod" -}}
automountServiceAccountToken: false
# Kubernetes would set variables that begin with RAFTSTATE_, as settings do.
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end -}}

{{/* What all containers share. It ends with `env`, so that more variables can follow. */}}
{{- define "raftstate.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - {name: RAFTSTATE_URL, value: {{ include "raftstate.url" . | quote }}}
  {{- if .Values.tls.enabled }}
  - {name: RAFTSTATE_TLS, value: /tls}
  {{- end }}
{{- end -}}

{{- define "raftstate.mounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if .Values.tls.enabled }}
- {name: tls, mountPath: /tls, readOnly: true}
{{- end }}
{{- end -}}

{{/* Takes (list $ KIND), where KIND is "node" or "client". */}}
{{- define "raftstate.tlsSecret" -}}
{{- get (first .).Values.tls (printf "%sSecret" (last .)) | default (printf "%s-%s-tls" (include "raftstate.name" (first .)) (last .)) -}}
{{- end -}}

{{/* Takes (list $ KIND), as above. The mode is 0440, because raftstate refuses a key that everybody can read. */}}
{{- define "raftstate.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- if (first .).Values.tls.enabled }}
- {name: tls, secret: {secretName: {{ include "raftstate.tlsSecret" . | quote }}, defaultMode: 288}}
{{- end }}
{{- end -}}
