// The benchmark's custom handler.
package main

import (
	"encoding/json"
	"io"
	"log"
	"net/http"
	"os"
)

// take decodes a batch, as the workers of other languages do before they call a function.
func take(w http.ResponseWriter, r *http.Request) {
	var invocation struct{ Data struct{ Events string } }
	var events []string
	err := json.NewDecoder(r.Body).Decode(&invocation)
	if err == nil {
		err = json.Unmarshal([]byte(invocation.Data.Events), &events)
	}
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	io.WriteString(w, "{}")
}

func main() {
	http.HandleFunc("/api/hello", func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "ok") })
	http.HandleFunc("/take", take)
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("FUNCTIONS_CUSTOMHANDLER_PORT"), nil))
}
