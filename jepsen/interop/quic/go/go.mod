module fleetline/interop/quic

go 1.27

require (
	github.com/eclipse/paho.mqtt.golang v1.5.2
	github.com/quic-go/quic-go v0.67.0
)

require (
	github.com/gorilla/websocket v1.5.3 // indirect
	golang.org/x/crypto v0.62.0 // indirect
	golang.org/x/net v0.65.0 // indirect
	golang.org/x/sync v0.25.0 // indirect
	golang.org/x/sys v0.51.0 // indirect
)
