package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/Azure/azure-sdk-for-go/sdk/messaging/azeventhubs/v2"
	"github.com/Azure/azure-sdk-for-go/sdk/messaging/azeventhubs/v2/checkpoints"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"
	"github.com/coder/websocket"
)

// Of the account that every Azurite has; no secret.
const accountKey = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw=="

var partitionIDs = []string{"0", "1", "2", "3"}

func cases() []testCase {
	found := []testCase{
		{"events.go.processors", "stored-azure", processors},
		// Nobody else may send meanwhile.
		{"events.go.lag", "lone", lag},
		{"fault.go.events.node_killed", "lone", on("tcp", nodeKilled)},
		{"kafka.go.producer.groups", "lone/kafka", kafkaGroups},
	}
	for _, transport := range []string{"tcp", "ws"} {
		for _, one := range []struct {
			name string
			run  func(context.Context, *hub) error
		}{
			{"partitions", partitions},
			{"many_partitions", manyPartitions},
			{"producer", producer},
			{"property_types", propertyTypes},
			{"keys", keys},
			{"owner_level", ownerLevel},
			{"refused", refused},
		} {
			found = append(found, testCase{"events.go." + transport + "." + one.name, "single", on(transport, one.run)})
		}
	}
	return found
}

// on runs a case with clients that speak this transport.
func on(transport string, run func(context.Context, *hub) error) func(context.Context) error {
	return func(ctx context.Context) error {
		to, err := open(transport, azeventhubs.DefaultConsumerGroup, "")
		if err != nil {
			return err
		}
		defer to.close()
		return run(ctx, to)
	}
}

// hub has both clients of one transport.
type hub struct {
	transport, name string
	consumer        *azeventhubs.ConsumerClient
	producer        *azeventhubs.ProducerClient
}

// open makes both clients; another key than the service's makes them strangers.
func open(transport, group, key string) (*hub, error) {
	text, name, err := connectionString()
	if err != nil {
		return nil, err
	}
	if key != "" {
		text = regexp.MustCompile("SharedAccessKey=[^;]*").ReplaceAllString(text, "SharedAccessKey="+key)
	}
	var dial func(context.Context, azeventhubs.WebSocketConnParams) (net.Conn, error)
	if transport == "ws" {
		dial = dialWebSocket
	}
	consumer, err := azeventhubs.NewConsumerClientFromConnectionString(
		text, name, group, &azeventhubs.ConsumerClientOptions{NewWebSocketConn: dial})
	if err != nil {
		return nil, err
	}
	producer, err := azeventhubs.NewProducerClientFromConnectionString(
		text, name, &azeventhubs.ProducerClientOptions{NewWebSocketConn: dial})
	if err != nil {
		return nil, err
	}
	return &hub{transport, name, consumer, producer}, nil
}

// dialWebSocket is what the package's own example does.
func dialWebSocket(ctx context.Context, where azeventhubs.WebSocketConnParams) (net.Conn, error) {
	link, _, err := websocket.Dial(ctx, where.Host, &websocket.DialOptions{Subprotocols: []string{"amqp"}})
	if err != nil {
		return nil, err
	}
	return websocket.NetConn(ctx, link, websocket.MessageBinary), nil
}

// close ends the clients. Over WebSocket they may tell the end as an error, as the example says.
func (h *hub) close() {
	ctx, cancel := context.WithTimeout(context.Background(), wait)
	defer cancel()
	_ = h.consumer.Close(ctx)
	_ = h.producer.Close(ctx)
}

// last gives the number of the newest event of a partition.
func (h *hub) last(ctx context.Context, partition string) (int64, error) {
	found, err := h.consumer.GetPartitionProperties(ctx, partition, nil)
	return found.LastEnqueuedSequenceNumber, err
}

// send puts events into a partition, or with a key to where the key leads.
func (h *hub) send(ctx context.Context, where *azeventhubs.EventDataBatchOptions, events ...*azeventhubs.EventData) error {
	batch, err := h.producer.NewEventDataBatch(ctx, where)
	if err != nil {
		return err
	}
	for _, event := range events {
		if err := batch.AddEventData(event, nil); err != nil {
			return err
		}
	}
	return h.producer.SendEventDataBatch(ctx, batch, nil)
}

func to(partition string) *azeventhubs.EventDataBatchOptions {
	return &azeventhubs.EventDataBatchOptions{PartitionID: &partition}
}

func text(body string) *azeventhubs.EventData {
	return &azeventhubs.EventData{Body: []byte(body)}
}

// read gives events of a partition that begin with mark, as soon as there are so many.
func (h *hub) read(ctx context.Context, partition string, from int64, mark string, count int) ([]*azeventhubs.ReceivedEventData, error) {
	reader, err := h.consumer.NewPartitionClient(partition, &azeventhubs.PartitionClientOptions{
		StartPosition: azeventhubs.StartPosition{SequenceNumber: &from},
	})
	if err != nil {
		return nil, err
	}
	defer reader.Close(ctx)
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	var found []*azeventhubs.ReceivedEventData
	for len(found) < count {
		events, err := reader.ReceiveEvents(ctx, 1, nil)
		if err != nil {
			return nil, fmt.Errorf("partition %s, behind %d events: %w", partition, len(found), err)
		}
		if strings.HasPrefix(string(events[0].Body), mark) {
			found = append(found, events[0])
		}
	}
	return found, nil
}

func bodies(events []*azeventhubs.ReceivedEventData) []string {
	found := make([]string, 0, len(events))
	for _, event := range events {
		found = append(found, string(event.Body))
	}
	return found
}

func partitions(ctx context.Context, h *hub) error {
	found, err := h.consumer.GetEventHubProperties(ctx, nil)
	if err != nil {
		return err
	}
	partition, err := h.producer.GetPartitionProperties(ctx, "3", nil)
	if err != nil {
		return err
	}
	return errors.Join(
		equal(found.PartitionIDs, partitionIDs, "partitions"),
		equal(found.Name, h.name, "name"),
		equal(partition.PartitionID, "3", "partition"))
}

// Each partition twice, on one connection.
func manyPartitions(ctx context.Context, h *hub) error {
	mark := rand.Text()
	results := make(chan error)
	for _, partition := range partitionIDs {
		last, err := h.last(ctx, partition)
		if err != nil {
			return err
		}
		for range 2 {
			go func() {
				_, err := h.read(ctx, partition, last, mark, 1)
				results <- err
			}()
		}
		if err := h.send(ctx, to(partition), text(mark)); err != nil {
			return err
		}
	}
	for range 2 * len(partitionIDs) {
		if err := <-results; err != nil {
			return err
		}
	}
	return nil
}

// A batch, a large event, one that is too large; read from where they begin.
func producer(ctx context.Context, h *hub) error {
	mark := rand.Text()
	last, err := h.last(ctx, "2")
	if err != nil {
		return err
	}
	var wanted []string
	var batch []*azeventhubs.EventData
	for number := range 100 {
		wanted = append(wanted, mark+strconv.Itoa(number))
		batch = append(batch, text(wanted[number]))
	}
	large := mark + strings.Repeat("x", 900_000)
	if err := errors.Join(h.send(ctx, to("2"), batch...), h.send(ctx, to("2"), text(large))); err != nil {
		return err
	}
	if err := h.send(ctx, to("2"), text(strings.Repeat("x", 2_000_000))); !errors.Is(err, azeventhubs.ErrEventDataTooLarge) {
		return fmt.Errorf("2 MB: %w", err)
	}
	found, err := h.read(ctx, "2", last, mark, 101)
	if err != nil {
		return err
	}
	return equal(bodies(found), append(wanted, large), "events")
}

// Application properties are what they were.
func propertyTypes(ctx context.Context, h *hub) error {
	mark, id, kind := rand.Text(), "a/b c", "application/json"
	last, err := h.last(ctx, "1")
	if err != nil {
		return err
	}
	event := text(mark)
	event.MessageID, event.ContentType, event.CorrelationID = &id, &kind, uint64(7)
	event.Properties = map[string]any{
		"int": int32(42), "long": int64(1) << 40, "bool": true, "double": 1.5, "text": "blue", "bytes": []byte{1, 2},
		"time": time.UnixMilli(1_700_000_000_123).UTC(),
	}
	if err := h.send(ctx, to("1"), event); err != nil {
		return err
	}
	found, err := h.read(ctx, "1", last, mark, 1)
	if err != nil {
		return err
	}
	for name, value := range event.Properties {
		err = errors.Join(err, equal(found[0].Properties[name], value, name))
	}
	return errors.Join(
		err,
		equal(*found[0].MessageID, id, "message id"),
		equal(*found[0].ContentType, kind, "content type"),
		equal(found[0].CorrelationID, event.CorrelationID, "correlation id"))
}

// Events of one key are in one partition, in their order.
func keys(ctx context.Context, h *hub) error {
	mark := rand.Text()
	ends := map[string]int64{}
	for _, partition := range partitionIDs {
		last, err := h.last(ctx, partition)
		if err != nil {
			return err
		}
		ends[partition] = last
	}
	for number := range 10 {
		where := &azeventhubs.EventDataBatchOptions{PartitionKey: &mark}
		if err := h.send(ctx, where, text(mark+strconv.Itoa(number))); err != nil {
			return err
		}
	}
	// They are in one of the partitions: whoever reads there gets all.
	type result struct {
		found []*azeventhubs.ReceivedEventData
		err   error
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	results := make(chan result, len(ends))
	for partition, end := range ends {
		go func() {
			found, err := h.read(ctx, partition, end, mark, 10)
			results <- result{found, err}
		}()
	}
	first := <-results
	if first.err != nil {
		return first.err
	}
	for number, event := range first.found {
		if err := errors.Join(
			equal(string(event.Body), mark+strconv.Itoa(number), "order"),
			equal(*event.PartitionKey, mark, "key")); err != nil {
			return err
		}
	}
	return nil
}

// Who has the higher level reads; the other one is told.
func ownerLevel(ctx context.Context, h *hub) error {
	group := rand.Text()
	own, err := open(h.transport, group, "")
	if err != nil {
		return err
	}
	defer own.close()
	last, err := h.last(ctx, "0")
	if err != nil {
		return err
	}
	reader := func(level int64) (*azeventhubs.PartitionClient, error) {
		client, err := own.consumer.NewPartitionClient("0", &azeventhubs.PartitionClientOptions{
			StartPosition: azeventhubs.StartPosition{SequenceNumber: &last},
			OwnerLevel:    &level,
		})
		if err != nil {
			return nil, err
		}
		_, err = client.ReceiveEvents(ctx, 1, nil)
		return client, err
	}
	if err := h.send(ctx, to("0"), text(group)); err != nil {
		return err
	}
	low, err := reader(1)
	if err != nil {
		return fmt.Errorf("the first owner: %w", err)
	}
	if _, err := reader(2); err != nil {
		return fmt.Errorf("the second owner: %w", err)
	}
	for {
		// What was on its way when it lost its place comes first.
		if _, err := low.ReceiveEvents(ctx, 1, nil); err != nil {
			return code(err, azeventhubs.ErrorCodeOwnershipLost)
		}
	}
}

func code(err error, wanted azeventhubs.ErrorCode) error {
	if found, ok := errors.AsType[*azeventhubs.Error](err); ok && found.Code == wanted {
		return nil
	}
	return fmt.Errorf("wanted %s, found %w", wanted, err)
}

func refused(ctx context.Context, h *hub) error {
	stranger, err := open(h.transport, azeventhubs.DefaultConsumerGroup, strings.Repeat("A", 43)+"=")
	if err != nil {
		return err
	}
	defer stranger.close()
	if err := stranger.send(ctx, to("0"), text("x")); err == nil {
		return errors.New("a wrong key may send")
	} else {
		return code(err, azeventhubs.ErrorCodeUnauthorizedAccess)
	}
}

// A processor with its checkpoints in a store of blobs: who comes after it goes on where it was.
func processors(ctx context.Context) error {
	group := strings.ToLower(rand.Text())
	h, err := open("tcp", group, "")
	if err != nil {
		return err
	}
	defer h.close()
	var info struct{ Store struct{ Files string } }
	if err := runner("info", map[string]any{}, &info); err != nil {
		return err
	}
	account := info.Store.Files[:strings.LastIndex(info.Store.Files, "/")]
	name := account[strings.LastIndex(account, "/")+1:]
	secret := fmt.Sprintf("DefaultEndpointsProtocol=http;AccountName=%s;AccountKey=%s;BlobEndpoint=%s", name, accountKey, account)
	files, err := container.NewClientFromConnectionString(secret, info.Store.Files[len(account)+1:], nil)
	if err != nil {
		return err
	}
	store, err := checkpoints.NewBlobStore(files, nil)
	if err != nil {
		return err
	}
	for round := range 2 {
		mark := fmt.Sprintf("%s-%d-", group, round)
		for _, partition := range partitionIDs {
			if err := h.send(ctx, to(partition), text(mark+partition)); err != nil {
				return err
			}
		}
		done, err := process(ctx, h, store, group)
		if err != nil {
			return err
		}
		slices.Sort(done)
		wanted := []string{mark + "0", mark + "1", mark + "2", mark + "3"}
		if err := equal(done, wanted, "what was done"); err != nil {
			return err
		}
	}
	return nil
}

// process does one event of each partition that begins with mark, and ends.
func process(ctx context.Context, h *hub, store azeventhubs.CheckpointStore, mark string) ([]string, error) {
	processor, err := azeventhubs.NewProcessor(h.consumer, store, &azeventhubs.ProcessorOptions{
		LoadBalancingStrategy: azeventhubs.ProcessorStrategyGreedy,
		UpdateInterval:        time.Second,
		StartPositions:        azeventhubs.StartPositions{Default: azeventhubs.StartPosition{Earliest: new(true)}},
	})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	ended := make(chan error, 1)
	go func() { ended <- processor.Run(ctx) }()
	type result struct {
		text string
		err  error
	}
	results := make(chan result)
	one := func(partition *azeventhubs.ProcessorPartitionClient) (string, error) {
		defer partition.Close(context.Background())
		for {
			events, err := partition.ReceiveEvents(ctx, 1, nil)
			if err != nil {
				return "", err
			}
			if err := partition.UpdateCheckpoint(ctx, events[0], nil); err != nil {
				return "", err
			}
			if found := string(events[0].Body); strings.HasPrefix(found, mark) {
				return found, nil
			}
		}
	}
	for range partitionIDs {
		partition := processor.NextPartitionClient(ctx)
		if partition == nil {
			return nil, fmt.Errorf("the processor ends: %w", <-ended)
		}
		go func() {
			text, err := one(partition)
			results <- result{text, err}
		}()
	}
	var done []string
	for range partitionIDs {
		found := <-results
		if found.err != nil {
			return nil, found.err
		}
		done = append(done, found.text)
	}
	cancel()
	return done, <-ended
}

// Who has read all events is at the partition's end, whatever the hub itself has said behind them.
func lag(ctx context.Context) error {
	h, err := open("tcp", azeventhubs.DefaultConsumerGroup, "")
	if err != nil {
		return err
	}
	defer h.close()
	for _, partition := range partitionIDs {
		if err := h.send(ctx, to(partition), text("Go's last word")); err != nil {
			return err
		}
	}
	// The hub itself says something of each device that is made: with so many, in every partition.
	for range 40 {
		var device map[string]any
		if err := runner("device", map[string]any{"prefix": "go-lag"}, &device); err != nil {
			return err
		}
	}
	for _, partition := range partitionIDs {
		found, err := h.read(ctx, partition, -1, "Go's last word", 1)
		if err != nil {
			return err
		}
		// Tools ask again and again; the hub may look a bit further back each time.
		for end := time.Now().Add(wait); ; time.Sleep(100 * time.Millisecond) {
			last, err := h.last(ctx, partition)
			if err != nil {
				return err
			}
			if last == found[0].SequenceNumber {
				break
			}
			if time.Now().After(end) {
				return fmt.Errorf("partition %s: %d events are left, as tools count them", partition, last-found[0].SequenceNumber)
			}
		}
	}
	return nil
}

// nodeKilled has the same producer and the same reader before and after restarts of the node.
func nodeKilled(ctx context.Context, h *hub) error {
	reader, err := h.consumer.NewPartitionClient("0", &azeventhubs.PartitionClientOptions{
		StartPosition: azeventhubs.StartPosition{Earliest: new(true)},
	})
	if err != nil {
		return err
	}
	defer reader.Close(ctx)
	for round := range 3 {
		if round > 0 {
			if err := errors.Join(runner("kill", map[string]any{}, new(any)), runner("start", map[string]any{}, new(any))); err != nil {
				return err
			}
		}
		mark := rand.Text()
		if err := h.send(ctx, to("0"), text(mark)); err != nil {
			return err
		}
		for found := false; !found; {
			events, err := reader.ReceiveEvents(ctx, 1, nil)
			if err != nil {
				return fmt.Errorf("round %d: %w", round, err)
			}
			found = slices.Contains(bodies(events), mark)
		}
	}
	return nil
}
