{{- if ne (empty .Values.tls.nodeSecret) (empty .Values.tls.clientSecret) }}
{{- fail "give both tls.nodeSecret and tls.clientSecret, or neither: they must come from one CA" }}
{{- end }}
{{- if and .Values.tls.enabled (not .Values.tls.nodeSecret) }}
{{- $name := include "raftstate.name" . }}
{{- $data := dict }}
{{- range list "node" "client" }}
{{- $_ := set $data . (lookup "v1" "Secret" $.Release.Namespace (include "raftstate.tlsSecret" (list $ .))).data }}
{{- end }}
{{- if ne (empty $data.node) (empty $data.client) }}
{{- fail (printf "only one of the secrets %s-node-tls and %s-client-tls exists; delete it, too, and the chart makes new certificates" $name $name) }}
{{- end }}
{{- if not $data.node }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $hosts := concat (include "raftstate.hosts" . | splitList " ") (list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) "localhost") }}
{{- $ca := genCA "raftstate CA" 3650 }}
{{- $made := dict "node" (genSignedCert "node" (list "127.0.0.1") $hosts 3650 $ca) "client" (genSignedCert "client" nil nil 3650 $ca) }}
{{- range $kind, $each := $made }}
{{- $_ := set $data $kind (dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $each.Cert) "tls.key" (b64enc $each.Key)) }}
{{- end }}
{{- end }}
{{- $certificate := regexReplaceAll "-----[A-Z ]+-----|\\s" (get $data.node "tls.crt" | b64dec) "" | b64dec }}
{{- range include "raftstate.hosts" . | splitList " " }}
{{- if and $.Release.IsInstall (not (contains . $certificate)) }}
{{- fail (printf "the certificate of an earlier install lacks the name %s; for a new cluster, delete the old volumes and the secrets %s-node-tls and %s-client-tls" . $name $name) }}
{{- end }}
{{- end }}
{{- range $kind, $files := $data }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "raftstate.metadata" (list $ $kind (printf "-%s-tls" $kind)) | nindent 2 }}
  annotations:
    # The volumes outlive an uninstall, and so do programs that have mounted the clients' certificate.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
# `helm template` makes another CA each time. Applying that must not lock out the clients of a running cluster.
immutable: true
data: {{ toJson $files }}
{{- end }}
{{- end }}
