# Lint of the public API, run by `make proto-lint`. It works offline: no module here depends on a remote one.
version: v2
lint:
  use:
    - STANDARD
    - COMMENTS # everything says what it means: units, bounds, errors
  ignore:
    - google # a published copy, not ours to style
breaking:
  use:
    - FILE # the strictest: generated code keeps its names, and no RPC is removed
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
  except:
    - FIELD_NO_DELETE # a field that has lost its meaning goes, and its number is never used again
    - FILE_SAME_GO_PACKAGE # version 0.1 had none, so the Go generator refused it
    - FILE_SAME_JAVA_PACKAGE # the option states what was the default
  ignore:
    - google
