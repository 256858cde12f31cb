# jq functions with which the `helm` updater analyses chart values and cluster objects.

# Input: values. Outputs a reason for each value that `allowed-values` ($text) rejects, without revealing the value.
def rejected_values($text):
    [$text | split("\n")[] | capture("^\\s*(?<name>[^#\\s]\\S*)\\s*(?<pattern>.*?)\\s*$")
        | .path = (.name | split(".") | map(if . == "*" then 0 else . end))
        # None of these characters can terminate a YAML or shell string, or start a template.
        | .pattern |= if . == "" then "[A-Za-z0-9._/@=+-]*" else . end
    ] as $rules
    | select(. != {}) | tostream | select(length == 2) | .[1] as $value
    | (.[0] | map(strings // 0)) as $path
    | (.[0] | map(tostring) | join(".") | @json) as $name
    | [$rules[] | select(.path == $path).pattern] as $patterns
    | (if $value == [] then $path + [0] elif $value == {} then $path else null end) as $parent
    | if $parent and any($rules[]; .path[:$parent | length] == $parent) then empty
      elif $patterns == [] then "the release does not list the value \($name) in allowed-values"
      # Reject null, which would make Helm delete the chart's default value.
      elif $value != null and any($patterns[]; . as $pattern | $value | tostring | test("\\A(?:\($pattern))\\z")) then empty
      else "the value \($name) does not match its pattern in the release's allowed-values" end;

# Input: a message. Masks the strings in $values, except very short ones, which would match ordinary words.
def mask_values($values):
    reduce ([$values | .. | strings | select(length > 3) | ., @base64, tojson[1:-1]] | sort_by(-length))[] as $text
        (.; split($text) | join("***"));

# Input: slurped kubectl output. Outputs a flat list of objects.
def flatten_lists: map(if .kind == "List" then .items[] else . end);

def title: "\(.kind) \(.metadata.name)";

def identity: [.apiVersion, .kind, .metadata.namespace, .metadata.name];

# Input: a managedFields entry. Restarts, added labels and added annotations do not count as manual edits.
def is_manual_edit:
    (.manager | test("^kubectl(?!-rollout)")) and .subresource == null and (.fieldsV1 | keys != ["f:metadata"]);

def edited: select(any(.metadata.managedFields[]?; is_manual_edit));

# Input: an object. Transfers manually edited fields to Helm, which removes only fields that it owns.
def owned_by_helm:
    def is_for_helm: is_manual_edit or (.manager == "helm" and .operation == "Apply");
    .apiVersion as $version | .metadata.managedFields |= map(select(is_for_helm | not)) + [{
        manager: "helm", operation: "Apply", apiVersion: $version, fieldsType: "FieldsV1",
        fieldsV1: (reduce (.[] | select(is_for_helm).fieldsV1) as $fields ({}; . * $fields))
    }];

# Input: an object from a dry-run apply of the chart. Outputs how it differs from its counterpart in $live.
def difference($live):
    def content: del(.status, (select(.aggregationRule) | .rules),
        (.metadata | .managedFields, .generation, .labels["app.kubernetes.io/managed-by"]));
    identity as $identity | ($live | map(select(identity == $identity))[0]) as $actual
    | if $actual == null then select(.spec.ttlSecondsAfterFinished == null) | "\(title) is missing"
      # The object changed between the two reads, so leave it to the next inspection.
      elif .metadata.resourceVersion != $actual.metadata.resourceVersion then empty
      else select(content != ($actual | content)) | "\(title) was changed" end;

# Input: an object. If it is unhealthy, outputs the CHECK exit code and the reason.
def health_problem:
    def has_condition($type; $status): any(.status.conditions[]?; .type == $type and .status == $status);
    def pods($wanted; $ready; $updated; $all):
        if $ready < $wanted then "\(if $ready == 0 then 1 else 75 end) \(title) has \($ready) of \($wanted) pods ready"
        # Ready pods may still belong to the previous version.
        elif .status.observedGeneration != .metadata.generation or (.spec.updateStrategy.type != "OnDelete"
            and $updated < $all - (.spec.updateStrategy.rollingUpdate.partition // 0))
        then "75 \(title) is not rolled out"
        else empty end;
    .status as $s
    | if .kind == "Deployment" or .kind == "StatefulSet" then
        pods(.spec.replicas; $s.availableReplicas // 0; $s.updatedReplicas // 0; $s.replicas // 0)
      elif .kind == "DaemonSet" then
        pods($s.desiredNumberScheduled; $s.numberAvailable // 0; $s.updatedNumberScheduled // 0; $s.desiredNumberScheduled)
      elif has_condition("Failed"; "True") then "1 \(title) has failed"
      elif .kind == "Job" then select(has_condition("Complete"; "True") | not) | "75 \(title) is not complete"
      elif $s.phase == "Succeeded" or has_condition("Ready"; "True") then empty
      else select(.kind == "Pod" or any($s.conditions[]?; .type == "Ready")) | "1 \(title) is not ready" end;

def holds_data: .kind | IN("PersistentVolumeClaim", "PersistentVolume", "Namespace", "CustomResourceDefinition");

def is_kept_by_helm: .metadata.annotations["helm.sh/resource-policy"] == "keep";
