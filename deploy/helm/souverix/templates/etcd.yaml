{{- if include "souverix.runsEtcd" . }}
{{- $name := printf "%s-etcd" .Release.Name }}
{{- $members := list }}
{{- $hosts := list }}
{{- range until 3 }}
{{- $host := printf "%s-%d.%s.%s.svc" $name . $name $.Release.Namespace }}
{{- $hosts = append $hosts $host }}
{{- $members = printf "%s-%d=https://%s:2380" $name . $host | append $members }}
{{- end }}
{{- if not .Values.etcd.tlsSecret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "etcd") | nindent 4 }}
{{- with lookup "v1" "Secret" .Release.Namespace $name }}
data: {{- toYaml .data | nindent 2 }}
{{- else }}
{{- $ca := genCA $name 3650 }}
{{- $certificate := genSignedCert $name nil $hosts 3650 $ca }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
{{- end }}
---
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "souverix.metadata" (list . "etcd") | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "souverix.selector" (list . "etcd") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "souverix.labels" (list . "etcd") | nindent 8 }}
      annotations: {{- include "souverix.podAnnotations" (list . "etcd" dict) | nindent 8 }}
    spec:
      {{- include "souverix.pod" (list . "etcd") | nindent 6 }}
      containers:
        - name: etcd
          {{- include "souverix.image" . | nindent 10 }}
          command: [etcd]
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/etcd/data
            - --initial-cluster={{ join "," $members }}
            - --initial-cluster-token={{ $name }}
            - --initial-advertise-peer-urls=https://$(POD_NAME).{{ $name }}.{{ .Release.Namespace }}.svc:2380
            - --advertise-client-urls=https://$(POD_NAME).{{ $name }}.{{ .Release.Namespace }}.svc:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --client-cert-auth
            - --trusted-ca-file=/etc/etcd/ca.crt
            - --cert-file=/etc/etcd/tls.crt
            - --key-file=/etc/etcd/tls.key
            - --peer-client-cert-auth
            - --peer-trusted-ca-file=/etc/etcd/ca.crt
            - --peer-cert-file=/etc/etcd/tls.crt
            - --peer-key-file=/etc/etcd/tls.key
            - --quota-backend-bytes=8589934592
            - --auto-compaction-mode=revision
            - --auto-compaction-retention=10000
          {{- include "souverix.env" (list . "etcd") | nindent 10 }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A member without an etcd leader is not ready, but a restart would not help it.
          livenessProbe:
            tcpSocket: {port: 2381}
            initialDelaySeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health, port: 2381}
            timeoutSeconds: 5
          resources: {{- toYaml .Values.etcd.resources | nindent 12 }}
          volumeMounts:
            - {name: tls, mountPath: /etc/etcd, readOnly: true}
            - {name: data, mountPath: /var/lib/etcd}
      volumes:
        - name: tls
          secret: {secretName: {{ include "souverix.etcdSecret" . }}, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- include "souverix.claim" .Values.etcd.storage | nindent 8 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "etcd") | nindent 4 }}
spec:
  clusterIP: None
  # Members must find one another before they are ready.
  publishNotReadyAddresses: true
  selector: {{- include "souverix.selector" (list . "etcd") | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "etcd") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "souverix.selector" (list . "etcd") | nindent 6 }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "etcd") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "souverix.selector" (list . "etcd") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}]
      from:
        - podSelector:
            matchLabels: {{- include "souverix.selector" (list . "controller") | nindent 14 }}
    - ports: [{port: 2379}, {port: 2380}]
      from:
        - podSelector:
            matchLabels: {{- include "souverix.selector" (list . "etcd") | nindent 14 }}
{{- end }}
