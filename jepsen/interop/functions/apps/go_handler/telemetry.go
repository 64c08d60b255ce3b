package main

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"
)

// describe returns what the hub says about a record, or nil if the record is for another app.
func describe(system, properties object) object {
	device, _ := system["iothub-connection-device-id"].(string)
	if !strings.HasPrefix(device, os.Getenv("DEVICES")) {
		return nil
	}
	short := object{}
	for name, value := range system {
		short[strings.TrimPrefix(name, "iothub-")] = value
	}
	return object{
		"device": device, "properties": properties, "system": short,
		"sequence": system["SequenceNumber"], "offset": system["Offset"], "enqueued": system["EnqueuedTimeUtc"],
	}
}

func waitAtGate(path string) {
	isOpen := func() bool { _, err := os.Stat(path); return err == nil }
	if isOpen() {
		return
	}
	os.WriteFile(path+".new", fmt.Append(nil, os.Getpid()), 0o666)
	os.Rename(path+".new", path+".pid")
	for !isOpen() {
		time.Sleep(50 * time.Millisecond)
	}
}

func fail(trace string, in invocation) (result, error) {
	count := 0
	if retry, ok := in.Metadata["RetryContext"]; ok {
		count = parse[struct{ RetryCount int }](retry).RetryCount
	}
	before, _ := os.ReadFile(trace)
	os.WriteFile(trace, fmt.Appendln(before, count), 0o666)
	return result{}, errors.New("the record can't be processed")
}

func events(in invocation) (result, error) {
	var pages, commands, twins []object
	system := unquote[[]object](in.Metadata["SystemPropertiesArray"])
	properties := unquote[[]object](in.Metadata["PropertiesArray"])
	for at, body := range unquote[[]object](in.Data["events"]) {
		record := describe(system[at], properties[at])
		if record == nil {
			continue
		}
		if gate, ok := body["gate"].(string); ok {
			waitAtGate(gate)
		}
		if trace, ok := body["fail"].(string); ok {
			return fail(trace, in)
		}
		if say, ok := body["say"]; ok {
			record["say"] = say
			pages = append(pages, object{"target": "said", "arguments": []any{record}, "groupName": body["to"]})
		}
		if group, ok := body["join"]; ok {
			pages = append(pages, object{"action": "add", "userId": body["user"], "groupName": group})
		}
		if command, ok := body["command"]; ok {
			commands = append(commands, object{"deviceId": record["device"], "body": command})
		}
		if n, ok := body["twin"]; ok {
			patch := object{"n": n}
			twins = append(twins, object{"deviceId": record["device"], "tags": patch, "properties": object{"desired": patch}})
		}
	}
	return result{Outputs: object{"pages": pages, "commands": commands, "twins": twins}}, nil
}

func single(in invocation) (result, error) {
	record := describe(parse[object](in.Metadata["SystemProperties"]), parse[object](in.Metadata["Properties"]))
	if record == nil {
		return result{}, nil
	}
	body := parse[object](in.Data["event"])
	if trace, ok := body["fail_one"].(string); ok {
		return fail(trace, in)
	}
	if body["echo"] == nil {
		return result{}, nil
	}
	record["echoed"] = body["echo"]
	record["note"] = parse[struct{ Tags object }](in.Data["twin"]).Tags["note"]
	record["enqueued"] = parse[time.Time](in.Metadata["EnqueuedTimeUtc"])
	return result{ReturnValue: record}, nil
}
