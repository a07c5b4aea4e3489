{{- /* This is not a hook: `helm install --wait` runs those only after the pods are ready. */}}
{{- if and .Values.init .Release.IsInstall }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-init
  labels: {{ include "quorate.labels" (list . "init") }}
spec:
  template:
    metadata:
      labels: {{ include "quorate.labels" (list . "init") }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: init
          {{- include "quorate.container" . | nindent 10 }}
          command: [quorate]
          args:
            - init
            - {{ printf "--placement=%s-0.%s:2379" .Release.Name (include "quorate.domain" .) | quote }}
            - --timeout=600
          resources:
            requests: {cpu: 10m, memory: 128Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            {{- include "quorate.tlsMount" . | nindent 12 }}
      volumes:
        {{- include "quorate.tlsVolume" (list . "") | nindent 8 }}
{{- end }}
