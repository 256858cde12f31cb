"""The load generator: a Go program that simulates many nodes (`main.go`), and the code to build and control it."""
