// Cases of azeventhubs (Go): `events.go.tcp.…`, `events.go.ws.…`. Also the case of franz-go: `kafka.go.…`.
//
// Run by run.py like every program of cases: `--list`, or the name of one. The package trusts the authorities of the
// operating system, and SSL_CERT_FILE, which the runner sets, stands for these.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"
)

// A bound for hangs, not a promise.
const wait = 2 * time.Minute

type testCase struct {
	name, kind string
	run        func(context.Context) error
}

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: interop --list | NAME")
		os.Exit(2)
	}
	for _, one := range cases() {
		switch os.Args[1] {
		case "--list":
			fmt.Println(one.name, one.kind)
		case one.name:
			ctx, cancel := context.WithTimeout(context.Background(), 2*wait)
			defer cancel()
			if err := one.run(ctx); err != nil {
				fmt.Println("REASON", strings.Join(strings.Fields(err.Error()), " "))
				os.Exit(1)
			}
			return
		}
	}
	if os.Args[1] != "--list" {
		fmt.Println("REASON no case is named", os.Args[1])
		os.Exit(1)
	}
}

// equal fails with both values when they differ.
func equal(found, wanted any, what string) error {
	if fmt.Sprintf("%T %v", found, found) != fmt.Sprintf("%T %v", wanted, wanted) {
		return fmt.Errorf("%s: found %T %v, wanted %T %v", what, found, found, wanted, wanted)
	}
	return nil
}

// runner gives a command of harness/control.py, whose answer goes into result.
func runner(command string, arguments map[string]any, result any) error {
	body, err := json.Marshal(arguments)
	if err != nil {
		return err
	}
	answer, err := http.Post(os.Getenv("INTEROP_CONTROL")+"/"+command, "application/json", bytes.NewReader(body))
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if err != nil {
		return err
	}
	if answer.StatusCode != http.StatusOK {
		return fmt.Errorf("runner %s: %s", command, text)
	}
	return json.Unmarshal(text, result)
}

// connectionString gives that of a service, as an event hub's, and the hub's name.
func connectionString() (text, hub string, err error) {
	file, err := os.ReadFile(os.Getenv("INTEROP_HUB"))
	if err != nil {
		return "", "", err
	}
	var found struct {
		ConnectionStrings map[string]string
		HostName          string
	}
	if err := json.Unmarshal(file, &found); err != nil {
		return "", "", err
	}
	service := found.ConnectionStrings["service"]
	endpoint := "Endpoint=sb://" + found.HostName + "/"
	hub, _, _ = strings.Cut(found.HostName, ".")
	return strings.Replace(service, "HostName="+found.HostName, endpoint, 1), hub, nil
}
