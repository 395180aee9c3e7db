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
    # go_package holds the repository's address, which tools/set-address changes.
    - FILE_SAME_GO_PACKAGE
