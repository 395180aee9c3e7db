name: Java
description: Installs the JDK and the Maven that the Java client requires. Any Maven must be on the PATH.
runs:
  using: composite
  steps:
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
    - shell: bash
      env:
        VERSION: "3.10.3"
      run: |
        mvn --batch-mode --quiet dependency:unpack -DoutputDirectory="$RUNNER_TEMP" \
          -Dartifact="org.apache.maven:apache-maven:$VERSION:tar.gz:bin"
        echo "$RUNNER_TEMP/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
