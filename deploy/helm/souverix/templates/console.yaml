{{- if .Values.console.enabled }}
{{- $name := printf "%s-console" .Release.Name }}
{{- $component := .Values.console }}
{{- $controller := dict "addresses" (include "souverix.addresses" (list . 7443) | fromJsonArray) "ca" "/etc/souverix/roots/roots.pem" "server_name" .Values.controller.serverName }}
{{- $tls := dict "certificate" "/etc/souverix/tls/tls.crt" "key" "/etc/souverix/tls/tls.key" }}
{{- $set := dict "listen" "0.0.0.0:8443" "state_dir" "/var/lib/souverix-console" "controller" $controller "tls" $tls }}
{{- if $component.signInSecret }}
{{- $_ := set $set "sign_in" (dict "client_secret_file" "/etc/souverix/sign-in/client-secret") }}
{{- end }}
{{- $settings := merge $set (deepCopy $component.settings) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "console") | nindent 4 }}
data:
  console.toml: |
    {{- include "souverix.toml" $settings | trim | nindent 4 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  {{- include "souverix.metadata" (list . "console") | nindent 2 }}
spec:
  # Sessions are stored in memory, so the console cannot have more than one replica.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "souverix.selector" (list . "console") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "souverix.labels" (list . "console") | nindent 8 }}
      {{- $checksum := dict "checksum/settings" (toJson $settings | sha256sum) }}
      annotations: {{- include "souverix.podAnnotations" (list . "console" $checksum) | nindent 8 }}
    spec:
      {{- include "souverix.pod" (list . "console") | nindent 6 }}
      containers:
        - name: console
          {{- include "souverix.image" . | nindent 10 }}
          command: [souverix-console, run]
          args: [--config, /etc/souverix/config/console.toml]
          {{- include "souverix.env" (list . "console") | nindent 10 }}
          ports:
            - {name: https, containerPort: 8443}
          readinessProbe: &probe
            httpGet:
              path: /static/icon.svg
              port: 8443
              scheme: HTTPS
              httpHeaders:
                - {name: Host, value: {{ (urlParse $component.settings.public_url).host | quote }}}
            timeoutSeconds: 5
          livenessProbe:
            <<: *probe
            initialDelaySeconds: 10
            failureThreshold: 6
          resources: {{- toYaml $component.resources | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/souverix/config, readOnly: true}
            - {name: roots, mountPath: /etc/souverix/roots, readOnly: true}
            - {name: tls, mountPath: /etc/souverix/tls, readOnly: true}
            {{- if $component.signInSecret }}
            - {name: sign-in, mountPath: /etc/souverix/sign-in, readOnly: true}
            {{- end }}
            - {name: state, mountPath: /var/lib/souverix-console}
            - {name: tmp, mountPath: /tmp}
            # Holds bundles while users upload or download them.
            - {name: tmp, mountPath: /var/tmp}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        - name: roots
          secret:
            secretName: {{ $component.caSecret | default .Values.controller.caSecret | default .Values.controller.tlsSecret }}
            # Mount only the root certificates, not the private key.
            items: [{key: roots.pem, path: roots.pem}]
        - name: tls
          secret: {secretName: {{ $component.tlsSecret }}, defaultMode: 0440}
        {{- if $component.signInSecret }}
        - name: sign-in
          secret: {secretName: {{ $component.signInSecret }}, defaultMode: 0440}
        {{- end }}
        - name: state
          persistentVolumeClaim: {claimName: {{ $name }}}
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "console") | nindent 4 }}
spec: {{- include "souverix.claim" $component.storage | nindent 2 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "console") | nindent 4 }}
  {{- with $component.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $component.service.type }}
  selector: {{- include "souverix.selector" (list . "console") | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "souverix.labels" (list . "console") | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "souverix.selector" (list . "console") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 8443}]
{{- end }}
