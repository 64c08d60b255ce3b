package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"fmt"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

// kafkaOptions returns the options with which franz-go reaches the hub.
func kafkaOptions() ([]kgo.Opt, error) {
	password, _, err := connectionString()
	if err != nil {
		return nil, err
	}
	var info struct {
		Ports []struct{ Kafka int }
	}
	if err := runner("info", map[string]any{}, &info); err != nil {
		return nil, err
	}
	return []kgo.Opt{
		kgo.SeedBrokers(fmt.Sprintf("127.0.0.1:%d", info.Ports[0].Kafka)),
		kgo.DialTLSConfig(&tls.Config{}),
		kgo.DialTimeout(wait),
		kgo.SASL(plain.Auth{User: "$ConnectionString", Pass: password}.AsMechanism()),
		kgo.FetchMaxWait(500 * time.Millisecond),
	}, nil
}

// kafkaGroups sends two records. Each is read by a new member of one group, which continues at the last commit.
func kafkaGroups(ctx context.Context) error {
	topic := "go-" + strings.ToLower(rand.Text())
	var created struct{ Status int }
	request := map[string]any{"method": "PUT", "path": "/hub/streams/" + topic, "body": map[string]int{"partitions": 1}}
	if err := runner("rest", request, &created); err != nil {
		return err
	}
	if err := equal(created.Status, 201, "status of the stream's creation"); err != nil {
		return err
	}
	options, err := kafkaOptions()
	if err != nil {
		return err
	}
	sender, err := kgo.NewClient(options...)
	if err != nil {
		return err
	}
	defer sender.Close()
	options = append(options, kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic), kgo.DisableAutoCommit())
	for offset, word := range []string{"first", "second"} {
		// The value is long enough for the client's default compression.
		value := strings.Repeat(word, 100)
		headers := []kgo.RecordHeader{{Key: "unit", Value: []byte("C")}}
		record := &kgo.Record{Topic: topic, Key: []byte("key"), Value: []byte(value), Headers: headers}
		if err := sender.ProduceSync(ctx, record).FirstErr(); err != nil {
			return err
		}
		found, err := readAndCommit(ctx, options)
		if err != nil {
			return err
		}
		described := fmt.Sprintf("%d %s %s %s", found.Offset, found.Key, found.Value, found.Headers)
		if err := equal(described, fmt.Sprintf("%d key %s [{unit C}]", offset, value), "record"); err != nil {
			return err
		}
	}
	return nil
}

// readAndCommit joins a group, and returns the first record that it gets.
func readAndCommit(ctx context.Context, options []kgo.Opt) (*kgo.Record, error) {
	member, err := kgo.NewClient(options...)
	if err != nil {
		return nil, err
	}
	defer member.Close()
	for {
		fetches := member.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return nil, err
		}
		if records := fetches.Records(); len(records) > 0 {
			return records[0], member.CommitRecords(ctx, records[0])
		}
	}
}
