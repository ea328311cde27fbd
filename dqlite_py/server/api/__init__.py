"""The client API: routes that decode a request, call a service and encode the response."""
