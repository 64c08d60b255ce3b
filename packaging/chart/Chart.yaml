apiVersion: v2
name: fleetline
description: Fleetline, a self-hosted IoT hub. Devices, services and functions with the public Azure SDKs.
type: application
version: 0.6.0
appVersion: 0.6.0
