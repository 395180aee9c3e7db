<?xml version="1.0" encoding="UTF-8"?>
<!-- Lets `prepare` build the example against the client of this checkout without installing it. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>example</groupId>
  <artifactId>reactor</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <modules>
    <module>../../java</module>
    <module>pom.xml</module>
  </modules>
</project>
