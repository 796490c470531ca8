// The commands of ../../test_clients.py with Sarama.  The test also builds this file with the import path of Shopify/sarama.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync/atomic"

	"github.com/IBM/sarama"
	"github.com/xdg-go/scram"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

type login struct{ *scram.ClientConversation }

func (l *login) Begin(user, password, id string) error {
	l.ClientConversation = must(scram.SHA512.NewClient(user, password, id)).NewConversation()
	return nil
}

type member struct {
	left atomic.Int64
	stop func()
}

func (*member) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (*member) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (m *member) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		fmt.Println(string(record.Value))
		session.MarkMessage(record, "")
		if m.left.Add(-1) == 0 {
			m.stop()
		}
	}
	return nil
}

func main() {
	address, name := os.Args[1:2], os.Args[3]
	config := sarama.NewConfig()
	// The default of Shopify's version is too old for zstd and for changing single settings.
	if !config.Version.IsAtLeast(sarama.V2_3_0_0) {
		config.Version = sarama.V2_3_0_0
	}
	sasl := &config.Net.SASL
	sasl.Enable, sasl.User, sasl.Password = true, "alice", os.Args[2]
	sasl.Mechanism = sarama.SASLTypeSCRAMSHA512
	sasl.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient { return &login{} }
	switch os.Args[4] {
	case "create":
		detail := sarama.TopicDetail{NumPartitions: 3, ReplicationFactor: 3}
		check(must(sarama.NewClusterAdmin(address, config)).CreateTopic(name, &detail, false))
	case "produce":
		check(config.Producer.Compression.UnmarshalText([]byte(os.Args[5])))
		config.Producer.Return.Successes = true
		var records []*sarama.ProducerMessage
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			text := sarama.StringEncoder(lines.Text())
			records = append(records, &sarama.ProducerMessage{Topic: name, Key: text, Value: text})
		}
		check(must(sarama.NewSyncProducer(address, config)).SendMessages(records))
	case "consume":
		config.Consumer.Offsets.Initial = sarama.OffsetOldest
		config.Consumer.IsolationLevel = sarama.ReadCommitted
		config.Metadata.Retry.Max = 40
		group := must(sarama.NewConsumerGroup(address, name, config))
		running, stop := context.WithCancel(context.Background())
		handler := &member{stop: stop}
		handler.left.Store(must(strconv.ParseInt(os.Args[5], 10, 64)))
		for running.Err() == nil {
			check(group.Consume(running, []string{name}, handler))
		}
		check(group.Close())
	case "monitor":
		admin := must(sarama.NewClusterAdmin(address, config))
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			offsets := must(admin.ListConsumerGroupOffsets(name, map[string][]int32{name: {0}}))
			fmt.Println(must(admin.DescribeConsumerGroups([]string{name}))[0].State, offsets.GetBlock(name, 0).Offset)
		}
	case "administer":
		admin := must(sarama.NewClusterAdmin(address, config))
		change := map[string]sarama.IncrementalAlterConfigsEntry{"retention.ms": {Value: &os.Args[5]}}
		check(admin.IncrementalAlterConfig(sarama.TopicResource, name, change, false))
		check(admin.CreatePartitions(name, 4, nil, false))
		fmt.Println(*must(admin.ListTopics())[name].ConfigEntries["retention.ms"])
		for group := range must(admin.ListConsumerGroups()) {
			fmt.Println(group)
		}
	case "delete":
		check(must(sarama.NewClusterAdmin(address, config)).DeleteTopic(name))
	}
}
