// Command sarama is a client of scenarios/retries.py: sarama lines BOOTSTRAP TOPIC. It is in this module to share its version of sarama.
package main

import (
	"bufio"
	"log"
	"os"
	"strings"

	"github.com/IBM/sarama"
)

func main() {
	log.SetFlags(0)
	bootstrap, topic := os.Args[2], os.Args[3]
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true
	// sarama refuses to be idempotent without the other two settings.
	config.Producer.Idempotent, config.Producer.RequiredAcks, config.Net.MaxOpenRequests = true, sarama.WaitForAll, 1
	producer, err := sarama.NewSyncProducer(strings.Split(bootstrap, ","), config)
	if err != nil {
		log.Fatal(err)
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if _, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Value: sarama.StringEncoder(lines.Text())}); err != nil {
			log.Fatal(err)
		}
	}
}
