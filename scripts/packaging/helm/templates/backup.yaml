{{- $backup := .Values.backup }}
{{- if $backup.repository }}
{{- if not (or (hasPrefix "s3://" $backup.repository) (and $backup.claim (hasPrefix "/backup/" $backup.repository))) }}
{{- fail "backup.repository must be s3://BUCKET/PREFIX, or /backup/NAME together with backup.claim" }}
{{- end }}
{{- $labels := include "quorate.labels" (list . "backup") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{ $labels }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      containers:
        - name: backup
          {{- include "quorate.container" . | nindent 10 }}
          {{- with $backup.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          command: [quorate]
          args: {{ concat (list "backup" "stream" $backup.repository "--new-window") $backup.extraArgs | toStrings | toJson }}
          resources: {{ toJson $backup.resources }}
          volumeMounts:
            {{- include "quorate.tlsMount" . | nindent 12 }}
            {{- if $backup.claim }}
            - {name: backup, mountPath: /backup}
            {{- end }}
      volumes:
        {{- include "quorate.tlsVolume" (list . $backup.tlsSecret) | nindent 8 }}
        {{- with $backup.claim }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
{{- end }}
