<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0"
         xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 http://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>
  <groupId>bbq</groupId>
  <artifactId>bbq-client</artifactId>
  <version>0.1.0</version>
  <name>bbq-client</name>
  <description>The Java client of BBQ, a durable message queue.</description>
  <licenses>
    <!-- Dual-licensed, at the user's choice. Both texts are in the jar. -->
    <license><name>MIT</name><url>https://opensource.org/license/mit</url></license>
    <license><name>Apache-2.0</name><url>https://www.apache.org/licenses/LICENSE-2.0</url></license>
  </licenses>

  <!-- All versions are pinned here. checksums.sha256 has the hash of every jar on the runtime and test class paths.
       A host may choose older versions; conformance/oldest checks the range. -->
  <properties>
    <maven.compiler.release>25</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <grpc.version>1.86.0</grpc.version>
    <protobuf.version>4.37.1</protobuf.version>
    <!-- Both stay behind: classes built with protobuf 4 fail on 3.25, which gRPC gives a host. These run on both. -->
    <protobuf.build.version>3.25.9</protobuf.build.version>
    <protoc.version>3.25.5</protoc.version>
    <jackson.version>3.3.1</jackson.version>
    <opentelemetry.version>1.69.1</opentelemetry.version>
    <junit.version>6.1.3</junit.version>
    <bbq.directory>${project.basedir}/target</bbq.directory>
    <!-- The platform whose protoc and gRPC plugin conformance/prepare verifies; that script sets it. -->
    <bbq.platform>linux-x86_64</bbq.platform>
  </properties>

  <dependencies>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-stub</artifactId><version>${grpc.version}</version></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-protobuf</artifactId><version>${grpc.version}</version></dependency>
    <dependency><groupId>io.grpc</groupId><artifactId>grpc-netty-shaded</artifactId><version>${grpc.version}</version></dependency>
    <dependency><groupId>com.google.protobuf</groupId><artifactId>protobuf-java</artifactId><version>${protobuf.version}</version></dependency>
    <!-- Reads profiles. -->
    <dependency>
      <groupId>tools.jackson.dataformat</groupId><artifactId>jackson-dataformat-toml</artifactId><version>${jackson.version}</version>
    </dependency>
    <!-- JSON bodies, with java.time and Optional. -->
    <dependency>
      <groupId>tools.jackson.core</groupId><artifactId>jackson-databind</artifactId>
      <version>${jackson.version}</version>
    </dependency>
    <!-- Tracing; used only if the application has OpenTelemetry on its class path, in the application's version. -->
    <dependency>
      <groupId>io.opentelemetry</groupId><artifactId>opentelemetry-api</artifactId><version>${opentelemetry.version}</version>
      <optional>true</optional>
    </dependency>
    <dependency>
      <groupId>io.opentelemetry</groupId><artifactId>opentelemetry-sdk-testing</artifactId><version>${opentelemetry.version}</version>
      <scope>test</scope>
    </dependency>
    <dependency>
      <groupId>org.junit.jupiter</groupId><artifactId>junit-jupiter</artifactId><version>${junit.version}</version>
      <scope>test</scope>
    </dependency>
  </dependencies>

  <build>
    <directory>${bbq.directory}</directory>
    <resources>
      <resource>
        <directory>${project.basedir}/../..</directory>
        <includes><include>LICENSE-MIT</include><include>LICENSE-APACHE</include></includes>
        <targetPath>META-INF</targetPath>
      </resource>
      <resource><directory>${project.basedir}/../../proto</directory><includes><include>**/*.proto</include></includes></resource>
    </resources>
    <plugins>
      <plugin>
        <artifactId>maven-enforcer-plugin</artifactId><version>3.8.0</version>
        <executions><execution><goals><goal>enforce</goal></goals></execution></executions>
        <configuration>
          <rules>
            <requireJavaVersion><version>25</version></requireJavaVersion>
            <requireMavenVersion><version>3.10</version></requireMavenVersion>
          </rules>
        </configuration>
      </plugin>
      <plugin>
        <artifactId>maven-compiler-plugin</artifactId><version>3.16.0</version>
        <configuration><compilerArgs><arg>-Xlint:all,-processing,-try</arg></compilerArgs></configuration>
      </plugin>
      <plugin>
        <!-- Generates the package bbq.v1 from proto/. Maven downloads protoc and the gRPC plugin for this platform. -->
        <groupId>io.github.ascopes</groupId><artifactId>protobuf-maven-plugin</artifactId><version>5.1.14</version>
        <executions><execution><goals><goal>generate</goal></goals></execution></executions>
        <configuration>
          <protoc>${protoc.version}</protoc>
          <sourceDirectories><sourceDirectory>${project.basedir}/../../proto</sourceDirectory></sourceDirectories>
          <plugins>
            <plugin kind="binary-maven">
              <groupId>io.grpc</groupId><artifactId>protoc-gen-grpc-java</artifactId><version>${grpc.version}</version>
              <options>@generated=omit</options>
            </plugin>
          </plugins>
          <!-- Regenerate everything, so that a message removed from proto/ leaves no class behind. -->
          <incrementalCompilation>false</incrementalCompilation>
          <cleanOutputDirectories>true</cleanOutputDirectories>
        </configuration>
      </plugin>
      <plugin><artifactId>maven-resources-plugin</artifactId><version>3.5.0</version></plugin>
      <plugin><artifactId>maven-surefire-plugin</artifactId><version>3.7.0</version></plugin>
      <plugin><artifactId>maven-jar-plugin</artifactId><version>3.5.1</version></plugin>
      <plugin>
        <artifactId>maven-source-plugin</artifactId><version>3.5.0</version>
        <executions><execution><id>sources</id><goals><goal>jar-no-fork</goal></goals></execution></executions>
      </plugin>
      <plugin>
        <artifactId>maven-javadoc-plugin</artifactId><version>3.12.0</version>
        <executions><execution><id>documentation</id><goals><goal>jar</goal></goals></execution></executions>
        <configuration>
          <!-- The generated code is documented in proto/. -->
          <subpackages>bbq.client</subpackages>
          <doclint>all</doclint>
          <quiet>true</quiet>
        </configuration>
      </plugin>
      <plugin><artifactId>maven-install-plugin</artifactId><version>3.2.0</version></plugin>
      <plugin><artifactId>maven-clean-plugin</artifactId><version>3.5.0</version></plugin>
      <plugin><artifactId>maven-deploy-plugin</artifactId><version>3.2.0</version></plugin>
      <!-- Unused, but pinned because its default version differs between Maven releases. -->
      <plugin><artifactId>maven-site-plugin</artifactId><version>3.22.0</version></plugin>
      <plugin>
        <artifactId>maven-dependency-plugin</artifactId><version>3.11.0</version>
        <executions>
          <!-- Not bound to a phase: conformance/prepare runs it to check the two generators against checksums.sha256. -->
          <execution>
            <id>plugins</id><phase>none</phase>
            <goals><goal>copy</goal></goals>
            <configuration>
              <outputDirectory>${bbq.directory}/plugins</outputDirectory>
              <artifactItems>
                <artifactItem>
                  <groupId>com.google.protobuf</groupId><artifactId>protoc</artifactId><version>${protoc.version}</version>
                  <classifier>${bbq.platform}</classifier><type>exe</type><destFileName>protoc</destFileName>
                </artifactItem>
                <artifactItem>
                  <groupId>io.grpc</groupId><artifactId>protoc-gen-grpc-java</artifactId><version>${grpc.version}</version>
                  <classifier>${bbq.platform}</classifier><type>exe</type><destFileName>protoc-gen-grpc-java</destFileName>
                </artifactItem>
              </artifactItems>
            </configuration>
          </execution>
        </executions>
      </plugin>
    </plugins>
  </build>

  <profiles>
    <!-- Active only beside the sources, so a program that depends on the client gets protobuf.version. -->
    <profile>
      <id>build</id>
      <activation><file><exists>${basedir}/src/main/java</exists></file></activation>
      <dependencies>
        <dependency>
          <groupId>com.google.protobuf</groupId><artifactId>protobuf-java</artifactId><version>${protobuf.build.version}</version>
        </dependency>
      </dependencies>
    </profile>
  </profiles>
</project>
