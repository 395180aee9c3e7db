<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <!-- The parent pins every version, and replaces the client's versions of gRPC, protobuf and Jackson. -->
  <parent>
    <groupId>org.springframework.boot</groupId>
    <artifactId>spring-boot-starter-parent</artifactId>
    <version>4.2.1</version>
    <relativePath/>
  </parent>
  <groupId>example</groupId>
  <artifactId>shop</artifactId>
  <version>1</version>

  <properties>
    <java.version>25</java.version>
    <shop.directory>${project.basedir}/target</shop.directory>
  </properties>

  <dependencies>
    <dependency>
      <groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-webmvc</artifactId>
    </dependency>
    <dependency>
      <groupId>org.springframework.boot</groupId><artifactId>spring-boot-starter-opentelemetry</artifactId>
    </dependency>
    <dependency><groupId>bbq</groupId><artifactId>bbq-client</artifactId><version>0.1.0</version></dependency>
  </dependencies>

  <build>
    <directory>${shop.directory}</directory>
  </build>
</project>
