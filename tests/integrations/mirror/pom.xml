<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- A real Kafka: its broker, its own commands, and ZooKeeper where it needs one. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>timberline</groupId>
  <artifactId>tests-mirror</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <properties>
    <kafka.version>4.3.1</kafka.version>
    <scala.version>2.13</scala.version>
    <slf4j.version>1.7.36</slf4j.version>
  </properties>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId>
      <artifactId>kafka_${scala.version}</artifactId>
      <version>${kafka.version}</version>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId>
      <artifactId>slf4j-simple</artifactId>
      <version>${slf4j.version}</version>
    </dependency>
  </dependencies>
</project>
