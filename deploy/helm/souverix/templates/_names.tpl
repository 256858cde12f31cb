{{/* Common labels. Takes the root context and the component. */}}
{{- define "souverix.labels" -}}
{{ include "souverix.selector" . }}
app.kubernetes.io/version: {{ (index . 0).Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ (index . 0).Release.Service }}
helm.sh/chart: {{ (index . 0).Chart.Name }}-{{ (index . 0).Chart.Version }}
{{- end }}

{{- define "souverix.selector" -}}
app.kubernetes.io/name: souverix
app.kubernetes.io/instance: {{ (index . 0).Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- define "souverix.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Pod spec fields shared by all components. Takes the root context and the component. */}}
{{- define "souverix.pod" -}}
{{- $values := (index . 0).Values -}}
automountServiceAccountToken: false
securityContext: {{- toYaml $values.podSecurityContext | nindent 2 }}
{{- with (get $values (index . 1)).affinity | default $values.affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "souverix.selector" . | nindent 8 }}
{{- with $values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
{{- with $values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Pod annotations. Takes the root context, the component, and the chart's own annotations. */}}
{{- define "souverix.podAnnotations" -}}
{{- $values := (index . 0).Values -}}
{{ merge (index . 2) (get $values (index . 1)).podAnnotations $values.podAnnotations | toYaml }}
{{- end }}

{{/* Container environment variables. Takes the root context and the component. */}}
{{- define "souverix.env" -}}
{{- $values := (index . 0).Values -}}
env:
  - name: POD_NAME
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  {{- with concat $values.extraEnv (get $values (index . 1)).extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* Workload labels and annotations. Takes the root context and the component. */}}
{{- define "souverix.metadata" -}}
labels: {{- include "souverix.labels" . | nindent 2 }}
{{- with (index . 0).Values.annotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* A PersistentVolumeClaim spec. Takes a storage section from the values. */}}
{{- define "souverix.claim" -}}
accessModes: [{{ .accessMode | default "ReadWriteOnce" }}]
{{- with .className }}
storageClassName: {{ . }}
{{- end }}
resources:
  requests: {storage: {{ .size }}}
{{- end }}

{{/* Not empty if the chart runs its own etcd. */}}
{{- define "souverix.runsEtcd" -}}
{{- $log := .Values.controller.settings.log | default dict -}}
{{- if and (ne ($log.kind | default "etcd") "sqlite") (not .Values.etcd.endpoints) }}true{{ end -}}
{{- end }}

{{- define "souverix.etcdSecret" -}}
{{ .Values.etcd.tlsSecret | default (printf "%s-etcd" .Release.Name) }}
{{- end }}

{{/* Addresses of the replicas, as a JSON list. Takes the root context and a port. */}}
{{- define "souverix.addresses" -}}
{{- $root := index . 0 -}}
{{- $addresses := list -}}
{{- range until (int $root.Values.controller.replicas) -}}
{{- $addresses = printf "%s-controller-%d.%s-controller:%v" $root.Release.Name . $root.Release.Name (index $ 1) | append $addresses -}}
{{- end -}}
{{ toJson $addresses }}
{{- end }}

{{/* Renders settings as TOML. Helm's toToml is unsuitable, because it renders integers as floats. */}}
{{- define "souverix.toml" -}}
{{- range $name, $value := . }}
{{- if not (kindIs "map" $value) }}
{{ $name }} = {{ include "souverix.tomlValue" $value }}
{{- end }}
{{- end }}
{{- range $section, $settings := . }}
{{- if kindIs "map" $settings }}

[{{ $section }}]
{{- range $name, $value := $settings }}
{{ $name }} = {{ include "souverix.tomlValue" $value }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "souverix.tomlValue" -}}
{{- $parts := list -}}
{{- if kindIs "map" . -}}
{{- range $name, $value := . }}{{ $parts = printf "%s = %s" $name (include "souverix.tomlValue" $value) | append $parts }}{{ end -}}
{ {{- join ", " $parts -}} }
{{- else if kindIs "slice" . -}}
{{- range . }}{{ $parts = include "souverix.tomlValue" . | append $parts }}{{ end -}}
[{{ join ", " $parts }}]
{{- else -}}
{{ toJson . }}
{{- end -}}
{{- end }}

{{- define "souverix.controllerPorts" -}}
- {name: grpc, port: 7400}
- {name: users, port: 7443}
{{- if .Values.controller.caSecret }}
- {name: enrollment, port: 7444}
{{- end }}
{{- end }}
