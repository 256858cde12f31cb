version: v2
clean: true
inputs:
  - directory: ../../..
    paths: [../../../proto/souverix/v1]
plugins:
  - local: node_modules/.bin/protoc-gen-es
    out: gen
    opt: [target=ts, import_extension=js]
    include_imports: true
