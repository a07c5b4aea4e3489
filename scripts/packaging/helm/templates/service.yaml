apiVersion: v1
kind: Service
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ include "quorate.labels" (list . "node") }}
spec:
  clusterIP: None
  # A pod becomes ready only after the others have reached it by its name.
  publishNotReadyAddresses: true
  selector: {{ include "quorate.labels" (list . "node") }}
  ports:
    - {name: node, port: 2379}
    - {name: console, port: 2380}
    - {name: store, port: 2381}
    - {name: status, port: 2382}
    {{- if (.Values.gateway).enabled }}
    - {name: etcd, port: 22379}
    {{- end }}
