# What the updater `helm` finds out from values, and from the objects of a cluster.

# From values: why those are refused that the text of `allowed-values` does not allow. It never shows a value.
def refused_values($text):
    [$text | split("\n")[] | capture("^\\s*(?<name>[^#\\s]\\S*)\\s*(?<pattern>.*?)\\s*$")
        | .path = (.name | split(".") | map(if . == "*" then 0 else . end))
        # No character of these can end a text in YAML or in a shell, or begin a template.
        | .pattern |= if . == "" then "[A-Za-z0-9._/@=+-]*" else . end
    ] as $rules
    | select(. != {}) | tostream | select(length == 2) | .[1] as $value
    | (.[0] | map(strings // 0)) as $path
    | (.[0] | map(tostring) | join(".") | @json) as $name
    | [$rules[] | select(.path == $path).pattern] as $patterns
    | (if $value == [] then $path + [0] elif $value == {} then $path else null end) as $parent
    | if $parent and any($rules[]; .path[:$parent | length] == $parent) then empty
      elif $patterns == [] then "the release does not list the value \($name) in allowed-values"
      # With null, Helm deletes the chart's own value.
      elif $value != null and any($patterns[]; . as $each | $value | tostring | test("\\A(?:\($each))\\z")) then empty
      else "the value \($name) does not match its pattern in the release's allowed-values" end;

# From a message: the same without the texts in $values. Shorter ones are in too many words.
def without($values):
    reduce ([$values | .. | strings | select(length > 3) | ., @base64, tojson[1:-1]] | sort_by(-length))[] as $text
        (.; split($text) | join("***"));

# From all that kubectl has printed: a list of objects.
def listed: map(if .kind == "List" then .items[] else . end);

def title: "\(.kind) \(.metadata.name)";

def identity: [.apiVersion, .kind, .metadata.namespace, .metadata.name];

# From an entry of managedFields. Restarts, added labels and added annotations do not count.
def is_by_hand:
    (.manager | test("^kubectl(?!-rollout)")) and .subresource == null and (.fieldsV1 | keys != ["f:metadata"]);

def edited: select(any(.metadata.managedFields[]?; is_by_hand));

# From an object: the same, but Helm owns what was set by hand. Helm removes only fields that it owns.
def owned_by_helm:
    def is_taken: is_by_hand or (.manager == "helm" and .operation == "Apply");
    .apiVersion as $version | .metadata.managedFields |= map(select(is_taken | not)) + [{
        manager: "helm", operation: "Apply", apiVersion: $version, fieldsType: "FieldsV1",
        fieldsV1: (reduce (.[] | select(is_taken).fieldsV1) as $fields ({}; . * $fields))
    }];

# From an object as applying the chart would leave it: how it differs from the one in $live.
def difference($live):
    def content: del(.status, (select(.aggregationRule) | .rules),
        (.metadata | .managedFields, .generation, .labels["app.kubernetes.io/managed-by"]));
    identity as $identity | ($live | map(select(identity == $identity))[0]) as $found
    | if $found == null then select(.spec.ttlSecondsAfterFinished == null) | "\(title) is missing"
      # It was written between the two readings. The next inspection decides.
      elif .metadata.resourceVersion != $found.metadata.resourceVersion then empty
      else select(content != ($found | content)) | "\(title) was changed" end;

# From an object that is not healthy: an exit code of CHECK, and the reason.
def illness:
    def has_condition($type; $status): any(.status.conditions[]?; .type == $type and .status == $status);
    def pods($wanted; $ready; $updated; $all):
        if $ready < $wanted then "\(if $ready == 0 then 1 else 75 end) \(title) has \($ready) of \($wanted) pods ready"
        # Pods of the previous version are ready, too.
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
