{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Values.serviceAccount.name | default .Release.Name | quote }}
  labels: {{ include "quorate.labels" (list . "node") }}
  annotations: {{ .Values.serviceAccount.annotations | default dict | toJson }}
{{- end }}
