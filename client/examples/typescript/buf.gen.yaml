version: v2
clean: true
inputs:
  - directory: ../../..
    paths: [../../../proto/souverix/v1]
plugins:
  - local: node_modules/.bin/protoc-gen-es
    out: gen
    # Node.js runs TypeScript by stripping types, so it needs .ts imports and no `enum` declarations.
    opt: [target=ts, import_extension=ts, erasable_syntax=true]
    include_imports: true
