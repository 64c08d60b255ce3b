// Paho's MQTT client on quic-go, both with their defaults, for the cases in python/topics_quic.py.
//
// python/kit_quic.py describes the arguments, the commands and the events. With the name `fleet-N`, the program runs N
// clients that publish every second, and reads no commands.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"net"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	mqtt "github.com/eclipse/paho.mqtt.golang"
	"github.com/quic-go/quic-go"
)

// events writes whole lines, from any goroutine.
var events = log.New(os.Stdout, "", 0)

// firstStream is a net.Conn on the first stream of a QUIC connection.
type firstStream struct {
	*quic.Stream
	connection *quic.Conn
}

func (s firstStream) LocalAddr() net.Addr  { return s.connection.LocalAddr() }
func (s firstStream) RemoteAddr() net.Addr { return s.connection.RemoteAddr() }
func (s firstStream) Close() error         { return s.connection.CloseWithError(0, "") }

// Read hides that quic-go's errors wrap net.ErrClosed. Paho ignores such errors, and would wait for its keep-alive.
func (s firstStream) Read(buffer []byte) (int, error) {
	count, err := s.Stream.Read(buffer)
	if errors.Is(err, net.ErrClosed) {
		err = errors.New(err.Error())
	}
	return count, err
}

// dial trusts the authority in SSL_CERT_FILE, as Go does by default.
func dial(address *url.URL, options mqtt.ClientOptions) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), options.ConnectTimeout)
	defer cancel()
	connection, err := quic.DialAddr(ctx, address.Host, &tls.Config{NextProtos: []string{"mqtt"}}, nil)
	if err != nil {
		return nil, err
	}
	stream, err := connection.OpenStreamSync(ctx)
	if err != nil {
		connection.CloseWithError(0, "")
		return nil, err
	}
	return firstStream{stream, connection}, nil
}

func newClient(address, user, password, id string) mqtt.Client {
	return mqtt.NewClient(mqtt.NewClientOptions().
		AddBroker("quic://" + address).SetCustomOpenConnectionFn(dial).
		SetClientID(id).SetUsername(user).SetPassword(password).
		SetOnConnectHandler(func(mqtt.Client) { events.Println("connected", id) }).
		SetConnectionLostHandler(func(_ mqtt.Client, err error) { events.Println("lost", err) }))
}

func connect(client mqtt.Client) {
	if token := client.Connect(); token.Wait() && token.Error() != nil {
		log.Fatal(token.Error())
	}
}

// report prints the outcome of a request.
func report(token mqtt.Token, event, subject string) {
	if token.Wait(); token.Error() != nil {
		events.Println("failed", subject, token.Error())
	} else {
		events.Println(event, subject)
	}
}

func runCommands(client mqtt.Client) {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		topic, qos := words[1], words[2][0]-'0'
		switch words[0] {
		case "subscribe":
			go report(client.Subscribe(topic, qos, func(_ mqtt.Client, message mqtt.Message) {
				events.Println("message", string(message.Payload()), message.Qos())
			}), "subscribed", topic)
		case "publish":
			go report(client.Publish(topic, qos, false, words[3]), "published", words[3])
		default:
			log.Fatalln("unknown command", words[0])
		}
	}
}

func publishEverySecond(client mqtt.Client, topic string) {
	for range time.Tick(time.Second) {
		// Paho would keep the messages of an outage, and send them all at once.
		if client.IsConnectionOpen() {
			client.Publish(topic, 1, false, "21.5")
		}
	}
}

// runFleet connects all clients, and then spreads their messages evenly over each second.
func runFleet(count int, address, user, password, id string) {
	clients := make([]mqtt.Client, count)
	for number := range clients {
		clients[number] = newClient(address, user, password, fmt.Sprintf("%s-%d", id, number))
		connect(clients[number])
	}
	for number, client := range clients {
		delay := time.Duration(number) * time.Second / time.Duration(count)
		time.AfterFunc(delay, func() { publishEverySecond(client, fmt.Sprintf("%s/%d", user, number)) })
	}
	select {}
}

func main() {
	if len(os.Args) != 6 {
		log.Fatal("usage: interop CLIENT HOST:PORT USER PASSWORD CLIENT_ID")
	}
	address, user, password, id := os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	size, isFleet := strings.CutPrefix(os.Args[1], "fleet-")
	if !isFleet {
		client := newClient(address, user, password, id)
		connect(client)
		runCommands(client)
		return
	}
	count, err := strconv.Atoi(size)
	if err != nil {
		log.Fatal(err)
	}
	runFleet(count, address, user, password, id)
}
