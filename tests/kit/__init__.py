"""The shared building blocks of the tests: simulators, fakes, clients and cluster harnesses."""
