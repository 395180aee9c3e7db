version: v2
modules:
  - path: .
lint:
  use:
    - STANDARD
breaking:
  use:
    - FILE
  except:
    # go_package holds a placeholder for the Go client's module path; see docs/internals/releasing.md.
    - FILE_SAME_GO_PACKAGE
