{{/* The domain of the pods' names. */}}
{{- define "quorate.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The first three pods. The list ignores `nodes`, so that scaling restarts no pod. */}}
{{- define "quorate.seeds" -}}
{{- range $index := until 3 -}}
{{ if $index }},{{ end }}{{ $.Release.Name }}-{{ $index }}.{{ include "quorate.domain" $ }}:2379
{{- end -}}
{{- end }}

{{/* Takes the root context and a component. */}}
{{- define "quorate.labels" -}}
{{ dict "app.kubernetes.io/name" "quorate" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{- define "quorate.pod" -}}
{{- $account := .Values.serviceAccount | default dict -}}
{{- if or $account.name $account.create -}}
serviceAccountName: {{ $account.name | default .Release.Name | quote }}
{{ end -}}
automountServiceAccountToken: false
# A service named quorate-* would add variables that look like settings.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  {{- if not .Values.platformAssignsUser }}
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* Ends with `env`, which the caller may continue. The variables also serve `kubectl exec`. */}}
{{- define "quorate.container" -}}
image: {{ required "set image to an image built from scripts/packaging/Dockerfile" .Values.image | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
env:
  - {name: QUORATE_PLACEMENT, value: {{ include "quorate.seeds" . | quote }}}
  {{- if .Values.tls.enabled }}
  - {name: QUORATE_TLS_CA, value: /etc/quorate/certs/ca.crt}
  - {name: QUORATE_TLS_CERT, value: /etc/quorate/certs/tls.crt}
  - {name: QUORATE_TLS_KEY, value: /etc/quorate/certs/tls.key}
  {{- end }}
{{- end }}

{{- define "quorate.tlsMount" -}}
{{- if .Values.tls.enabled -}}
- {name: tls, mountPath: /etc/quorate/certs, readOnly: true}
{{- end -}}
{{- end }}

{{/* Takes the root context and the name of a secret, which may be empty. */}}
{{- define "quorate.tlsVolume" -}}
{{- $root := first . -}}
{{- if $root.Values.tls.enabled -}}
- name: tls
  secret:
    secretName: {{ coalesce (last .) $root.Values.tls.secret (printf "%s-tls" $root.Release.Name) | quote }}
    defaultMode: 0440
{{- end -}}
{{- end }}
