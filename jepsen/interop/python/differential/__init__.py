"""Plays seeded scripts on Mosquitto and on the hub, and compares what the clients receive."""
