apiVersion: v2
name: fleetline
description: Fleetline, a self-hosted IoT hub. Devices, services and functions with the public Azure SDKs.
type: application
version: 0.5.0
appVersion: 0.5.0
