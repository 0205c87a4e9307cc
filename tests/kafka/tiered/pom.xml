<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- Kafka's test fixtures with LocalTieredStorage, a remote storage plug-in that uses a directory. The version matches ../reference/pom.xml. -->
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>timberline.tests</groupId>
    <artifactId>toolchain</artifactId>
    <version>1</version>
    <relativePath>../../common/toolchain.xml</relativePath>
  </parent>
  <groupId>timberline.peers</groupId>
  <artifactId>kafka-tiered</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId><artifactId>kafka-storage</artifactId><version>4.4.0</version><classifier>test-fixtures</classifier>
      <exclusions><exclusion><groupId>*</groupId><artifactId>*</artifactId></exclusion></exclusions>
    </dependency>
  </dependencies>
</project>
