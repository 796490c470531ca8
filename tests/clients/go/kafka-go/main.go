// The commands of ../../test_clients.py with kafka-go.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"

	"github.com/segmentio/kafka-go"
	"github.com/segmentio/kafka-go/sasl/scram"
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

func main() {
	ctx, address, name := context.Background(), os.Args[1], os.Args[3]
	login := must(scram.Mechanism(scram.SHA512, "alice", os.Args[2]))
	dialer, transport := &kafka.Dialer{SASLMechanism: login}, &kafka.Transport{SASL: login}
	switch os.Args[4] {
	case "create":
		topic := kafka.TopicConfig{Topic: name, NumPartitions: 3, ReplicationFactor: 3}
		check(must(dialer.Dial("tcp", address)).CreateTopics(topic))
	case "produce":
		writer := kafka.Writer{Addr: kafka.TCP(address), Topic: name, Transport: transport, Balancer: &kafka.Hash{}, RequiredAcks: kafka.RequireAll}
		check(writer.Compression.UnmarshalText([]byte(os.Args[5])))
		var records []kafka.Message
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			records = append(records, kafka.Message{Key: []byte(lines.Text()), Value: []byte(lines.Text())})
		}
		check(writer.WriteMessages(ctx, records...))
	case "consume":
		reader := kafka.NewReader(kafka.ReaderConfig{Brokers: []string{address}, Topic: name, GroupID: name, Dialer: dialer})
		for range must(strconv.Atoi(os.Args[5])) {
			fmt.Println(string(must(reader.ReadMessage(ctx)).Value))
		}
		check(reader.Close())
	case "administer":
		admin := kafka.Client{Addr: kafka.TCP(address), Transport: transport}
		change := kafka.IncrementalAlterConfigsRequestResource{ResourceType: kafka.ResourceTypeTopic, ResourceName: name,
			Configs: []kafka.IncrementalAlterConfigsRequestConfig{{Name: "retention.ms", Value: os.Args[5]}}}
		changes := kafka.IncrementalAlterConfigsRequest{Resources: []kafka.IncrementalAlterConfigsRequestResource{change}}
		check(must(admin.IncrementalAlterConfigs(ctx, &changes)).Resources[0].Error)
		growth := kafka.CreatePartitionsRequest{Topics: []kafka.TopicPartitionsConfig{{Name: name, Count: 4}}}
		check(must(admin.CreatePartitions(ctx, &growth)).Errors[name])
		wanted := []kafka.DescribeConfigRequestResource{{ResourceType: kafka.ResourceTypeTopic, ResourceName: name, ConfigNames: []string{"retention.ms"}}}
		fmt.Println(must(admin.DescribeConfigs(ctx, &kafka.DescribeConfigsRequest{Resources: wanted})).Resources[0].ConfigEntries[0].ConfigValue)
		for _, group := range must(admin.ListGroups(ctx, &kafka.ListGroupsRequest{})).Groups {
			fmt.Println(group.GroupID)
		}
	case "delete":
		check(must(dialer.Dial("tcp", address)).DeleteTopics(name))
	}
}
