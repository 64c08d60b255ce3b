module fleetline/interop/quic

go 1.26.0

require (
	github.com/eclipse/paho.mqtt.golang v1.5.2
	github.com/quic-go/quic-go v0.66.0
)

require (
	github.com/gorilla/websocket v1.5.3 // indirect
	golang.org/x/crypto v0.54.0 // indirect
	golang.org/x/net v0.56.0 // indirect
	golang.org/x/sync v0.22.0 // indirect
	golang.org/x/sys v0.47.0 // indirect
)
