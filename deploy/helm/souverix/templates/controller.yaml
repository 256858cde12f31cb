{{- $name := printf "%s-controller" .Release.Name }}
{{- $component := .Values.controller }}
{{- $log := $component.settings.log | default dict }}
{{- $isSqlite := eq ($log.kind | default "etcd") "sqlite" }}
{{- if eq (empty $component.caSecret) (empty $component.tlsSecret) }}
{{- fail "set either controller.caSecret or controller.tlsSecret: the controller needs a certificate" }}
{{- end }}
{{- if and $isSqlite (gt (int $component.replicas) 1) }}
{{- fail "controller.replicas must be 1 with settings.log.kind sqlite: multiple replicas require etcd" }}
{{- end }}
{{- if and $component.backupStorage.size $component.disableBackups }}
{{- fail "set either controller.backupStorage.size or controller.disableBackups, but not both" }}
{{- end }}
{{- if and .Release.IsInstall (not $component.backupStorage.size) (not $component.disableBackups) }}
{{- fail "set controller.backupStorage.size, such as 20Gi: a controller that loses its volumes needs a backup. To run without scheduled backups, set controller.disableBackups to true" }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $wasSqlite := true }}
{{- range .spec.template.spec.volumes }}
{{- if eq .name "etcd" }}{{ $wasSqlite = false }}{{ end }}
{{- end }}
{{- if ne $isSqlite $wasSqlite }}
{{- fail "controller.settings.log.kind cannot be changed in an existing release: the new event log would be empty" }}
{{- end }}
{{- end }}
{{- /* Always mount an existing shared volume, because it stores part of the event log. */}}
{{- $hasShared := lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "%s-shared" $name) }}
{{- $isShared := or $component.sharedStorage.size $hasShared }}
{{- if and $component.sharedStorage.size (not $hasShared) (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- fail "controller.sharedStorage cannot be added to an existing release: the event log archive would not be migrated from the replicas' volumes" }}
{{- end }}
{{- if and $isShared (gt (int $component.replicas) 1) (ne $component.sharedStorage.accessMode "ReadWriteMany") }}
{{- fail "several replicas need controller.sharedStorage.accessMode ReadWriteMany: they may run on different hosts" }}
{{- end }}
{{- $listen := dict "address" "0.0.0.0:7400" "user_address" "0.0.0.0:7443" "health_address" "0.0.0.0:7402" }}
{{- $trust := dict "signing_key" "/etc/souverix/keys/signing-key.pem" }}
{{- $set := dict "listen" $listen "trust" $trust }}
{{- if not $component.settings.parent }}
{{- $_ := set $trust "genesis" "/etc/souverix/keys/genesis.bin" }}
{{- end }}
{{- if $component.caSecret }}
{{- $_ := set $set "ca" (dict "directory" "/etc/souverix/ca") }}
{{- $_ := set $listen "enrollment_address" "0.0.0.0:7444" }}
{{- if not $component.settings.parent }}
{{- $_ := set $trust "certificate_authority" "/etc/souverix/ca/ca.pem" }}
{{- end }}
{{- end }}
{{- $first := "/var/lib/souverix/replica/first-certificate" }}
{{- $firstFile := printf "%s/identity.pem" $first }}
{{- $issued := dict "certificate" $firstFile "key" $firstFile "roots" "/etc/souverix/ca/roots.pem" }}
{{- $_ := set $set "tls" (empty $component.caSecret | ternary (dict "directory" "/etc/souverix/tls") $issued) }}
{{- if $component.backupStorage.size }}
{{- $_ := set $set "backup" (dict "directory" "/var/backups/souverix") }}
{{- end }}
{{- if $component.metrics.enabled }}
{{- $_ := set $set "telemetry" (dict "prometheus_address" "0.0.0.0:9464" "prometheus_allowed_networks" $component.metrics.allowedNetworks) }}
{{- end }}
{{- $log = dict }}
{{- if $isShared }}
{{- $_ := set $log "archive_dir" "/var/lib/souverix/shared/archive" }}
{{- end }}
{{- if not $isSqlite }}
{{- $endpoints := .Values.etcd.endpoints }}
{{- if include "souverix.runsEtcd" . }}
{{- $_ := set $log "assumed_quota_gib" 8 }}
{{- $endpoints = list }}
{{- range until 3 }}
{{- $endpoints = printf "%s-etcd-%d.%s-etcd.%s.svc:2379" $.Release.Name . $.Release.Name $.Release.Namespace | append $endpoints }}
{{- end }}
{{- end }}
{{- $_ := set $log "endpoints" $endpoints }}
{{- $_ := set $log "access" (dict "ca" "/etc/souverix/etcd/ca.crt" "cert" "/etc/souverix/etcd/tls.crt" "key" "/etc/souverix/etcd/tls.key") }}
{{- end }}
{{- $_ := set $set "log" $log }}
{{- $settings := merge $set (deepCopy $component.settings) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "controller") | nindent 4 }}
data:
  {{- range until (int $component.replicas) }}
  {{- $replica := printf "%s-%d" $name . }}
  {{- $identity := dict "controller" (dict "replica" $replica "data_dir" "/var/lib/souverix/replica") }}
  {{ $replica }}.toml: |
    {{- include "souverix.toml" (merge $identity (deepCopy $settings)) | trim | nindent 4 }}
  {{- end }}
  {{- range $file, $content := $component.files }}
  {{ $file }}: {{ toJson $content }}
  {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "souverix.metadata" (list . "controller") | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $component.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "souverix.selector" (list . "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "souverix.labels" (list . "controller") | nindent 8 }}
      {{- /* Triggers a rolling restart when the configuration changes. */}}
      {{- $checksum := dict "checksum/settings" (toJson $settings | sha256sum) }}
      annotations: {{- include "souverix.podAnnotations" (list . "controller" $checksum) | nindent 8 }}
    spec:
      {{- include "souverix.pod" (list . "controller") | nindent 6 }}
      # The controller needs up to 20 seconds to drain RPCs and sessions and to transfer leadership.
      terminationGracePeriodSeconds: 30
      {{- if $component.caSecret }}
      initContainers:
        # Issues a new replica's first certificate. The controller renews it automatically, even after a CA rotation.
        - name: certificate
          {{- include "souverix.image" . | nindent 10 }}
          command: [sh, -c]
          args:
            - >-
              test -e {{ $firstFile }} ||
              souverixctl pki issue controller {{ $settings.controller.id }} --ca-dir /etc/souverix/ca --replace --out {{ $first }}
          resources: {{- toYaml $component.resources | nindent 12 }}
          volumeMounts:
            - {name: ca, mountPath: /etc/souverix/ca, readOnly: true}
            - {name: data, mountPath: /var/lib/souverix/replica}
      {{- end }}
      containers:
        - name: controller
          {{- include "souverix.image" . | nindent 10 }}
          {{- if $component.maintenance }}
          command: [sleep, infinity]
          {{- else }}
          command: [souverix-controller, run]
          args: [--config, /etc/souverix/config/$(POD_NAME).toml]
          {{- end }}
          {{- include "souverix.env" (list . "controller") | nindent 10 }}
          {{- with list $component.proxySecret $component.s3Secret | compact }}
          envFrom:
            {{- range . }}
            - secretRef: {name: {{ . | quote }}}
            {{- end }}
          {{- end }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: health, containerPort: 7402}
            - {name: users, containerPort: 7443}
            {{- if $component.caSecret }}
            - {name: enrollment, containerPort: 7444}
            {{- end }}
            {{- if $component.metrics.enabled }}
            - {name: metrics, containerPort: 9464}
            {{- end }}
          {{- if not $component.maintenance }}
          # A replica that cannot read its event log fails the readiness probe, but stays live so that it is not
          # restarted.
          livenessProbe:
            httpGet: {port: health, path: /livez}
            initialDelaySeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {port: health, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
          {{- end }}
          resources: {{- toYaml $component.resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/souverix/config, readOnly: true}
            - {name: keys, mountPath: /etc/souverix/keys, readOnly: true}
            {{- if $component.caSecret }}
            - {name: ca, mountPath: /etc/souverix/ca, readOnly: true}
            {{- else }}
            - {name: tls, mountPath: /etc/souverix/tls, readOnly: true}
            {{- end }}
            {{- if $component.webhookSecret }}
            - {name: webhooks, mountPath: /etc/souverix/webhooks, readOnly: true}
            {{- end }}
            {{- if not $isSqlite }}
            - {name: etcd, mountPath: /etc/souverix/etcd, readOnly: true}
            {{- end }}
            - {name: data, mountPath: /var/lib/souverix/replica}
            {{- if $isShared }}
            - {name: shared, mountPath: /var/lib/souverix/shared}
            {{- end }}
            {{- if $component.backupStorage.size }}
            - {name: backups, mountPath: /var/backups/souverix}
            {{- end }}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        - name: keys
          secret: {secretName: {{ $component.keySecret }}, defaultMode: 0440}
        {{- if $component.caSecret }}
        - name: ca
          secret: {secretName: {{ $component.caSecret }}, defaultMode: 0440}
        {{- else }}
        - name: tls
          secret: {secretName: {{ $component.tlsSecret }}, defaultMode: 0440}
        {{- end }}
        {{- with $component.webhookSecret }}
        - name: webhooks
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- if not $isSqlite }}
        - name: etcd
          secret: {secretName: {{ include "souverix.etcdSecret" . }}, defaultMode: 0440}
        {{- end }}
        {{- if $isShared }}
        - name: shared
          persistentVolumeClaim: {claimName: {{ $name }}-shared}
        {{- end }}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- include "souverix.claim" $component.storage | nindent 8 }}
    {{- if $component.backupStorage.size }}
    - metadata: {name: backups}
      spec: {{- include "souverix.claim" $component.backupStorage | nindent 8 }}
    {{- end }}
{{- if $component.sharedStorage.size }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-shared
  labels: {{- include "souverix.labels" (list . "controller") | nindent 4 }}
  annotations:
    # This volume stores part of the event log.
    helm.sh/resource-policy: keep
spec: {{- include "souverix.claim" $component.sharedStorage | nindent 2 }}
{{- end }}
---
# A headless Service that gives each replica a DNS name, such as {{ $name }}-0.{{ $name }}.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "controller") | nindent 4 }}
spec:
  clusterIP: None
  selector: {{- include "souverix.selector" (list . "controller") | nindent 4 }}
  ports: {{- include "souverix.controllerPorts" . | nindent 4 }}
{{- if ne $component.service.type "ClusterIP" }}
{{- range until (int $component.replicas) }}
---
# One Service per replica, because clients are configured with all replica addresses and find the leader themselves.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  labels: {{- include "souverix.labels" (list $ "controller") | nindent 4 }}
  {{- with $component.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $component.service.type }}
  externalTrafficPolicy: Local
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports: {{- include "souverix.controllerPorts" $ | nindent 4 }}
{{- end }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "controller") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "souverix.selector" (list . "controller") | nindent 6 }}
---
# The health port needs no rule, because traffic from the kubelet is always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "controller") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "souverix.selector" (list . "controller") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7400}, {port: 7443}, {port: 7444}]
      {{- with $component.allowFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- if $component.allowFrom }}
    - ports: [{port: 7400}]
      from:
        - podSelector:
            matchLabels: {{- include "souverix.selector" (list . "controller") | nindent 14 }}
    {{- end }}
    {{- if and $component.allowFrom .Values.console.enabled }}
    - ports: [{port: 7443}]
      from:
        - podSelector:
            matchLabels: {{- include "souverix.selector" (list . "console") | nindent 14 }}
    {{- end }}
    {{- if $component.metrics.enabled }}
    - ports: [{port: 9464}]
      {{- with $component.metrics.allowFrom }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
{{- if and $component.metrics.enabled $component.metrics.podMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{- merge (include "souverix.labels" (list . "controller") | fromYaml) $component.metrics.podMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "souverix.selector" (list . "controller") | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      # Alerts are keyed by `instance`, so use the pod name, which is stable across restarts, instead of the pod IP.
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
