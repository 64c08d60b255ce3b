// A custom handler that does what ../python_v2/function_app.py does.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"
	"time"
)

type object = map[string]any

type invocation struct {
	Data, Metadata map[string]json.RawMessage
}

type result struct {
	Outputs     object
	ReturnValue any
	Logs        []string
}

func parse[T any](text []byte) (value T) {
	if err := json.Unmarshal(text, &value); err != nil {
		log.Panicf("%s: %v", text, err)
	}
	return value
}

// unquote reads a value other than an object, which arrives as a string that contains JSON.
func unquote[T any](text []byte) T {
	return parse[T]([]byte(parse[string](text)))
}

func handle(name string, function func(invocation) (result, error)) {
	http.HandleFunc("POST /"+name, func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		outcome, err := function(parse[invocation](body))
		if err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		json.NewEncoder(w).Encode(outcome)
	})
}

func toPages(target string, arguments ...any) (result, error) {
	return result{ReturnValue: object{"target": target, "arguments": arguments}}, nil
}

func hello(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	w.Header().Set("x-mark", "1")
	w.WriteHeader(http.StatusCreated)
	query := object{"a": r.URL.Query().Get("a")}
	json.NewEncoder(w).Encode(object{"name": r.PathValue("name"), "query": query, "body": string(body)})
}

// attempt tries an action in the sandbox, and returns its result or its error.
func attempt(action, value string) any {
	switch action {
	case "pid":
		return os.Getpid()
	case "setting":
		return os.Getenv(value)
	case "read":
		content, err := os.ReadFile(value)
		if err != nil {
			return err
		}
		return string(content)
	case "get":
		response, err := http.Get(value)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		body, _ := io.ReadAll(response.Body)
		return string(body)
	case "connect":
		connection, err := net.DialTimeout("tcp", "127.0.0.1:"+value, 2*time.Second)
		if err != nil {
			return err
		}
		connection.Close()
		return "connected"
	case "allocate":
		mebibytes, _ := strconv.Atoi(value)
		held := bytes.Repeat([]byte{1}, mebibytes<<20)
		time.Sleep(time.Hour)
		return held
	}
	panic("unknown action " + action)
}

func main() {
	handle("events", events)
	handle("single", single)
	handle("changed", func(in invocation) (result, error) { return toPages("changed", in.Data["change"]) })
	handle("lifecycle", func(in invocation) (result, error) {
		event := parse[object](in.Data["event"])
		return toPages("lifecycle", event["eventType"], event["data"])
	})
	handle("tick", func(in invocation) (result, error) {
		return toPages("tick", parse[struct{ ScheduleStatus object }](in.Data["timer"]).ScheduleStatus["Next"])
	})
	handle("add", func(in invocation) (result, error) {
		return result{ReturnValue: unquote[int](in.Metadata["a"]) + unquote[int](in.Metadata["b"])}, nil
	})
	handle("negotiate", func(in invocation) (result, error) {
		return result{Outputs: object{"res": object{"statusCode": 200, "body": in.Data["info"]}}}, nil
	})
	handle("publish", func(in invocation) (result, error) {
		lamp := parse[struct{ Query map[string]string }](in.Data["req"]).Query["lamp"]
		return result{ReturnValue: object{"payload": "on", "retain": true}, Logs: []string{"switched " + lamp}}, nil
	})
	// These functions have only HTTP bindings, so they get the caller's own request.
	http.HandleFunc("/api/hello/{name}", hello)
	http.HandleFunc("/api/attempt", func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, attempt(r.FormValue("action"), r.FormValue("value")))
	})
	log.Fatal(http.ListenAndServe(":"+os.Getenv("FUNCTIONS_CUSTOMHANDLER_PORT"), nil))
}
