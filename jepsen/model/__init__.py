"""Reference models, which compute the responses of a correct store."""
