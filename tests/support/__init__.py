"""The helpers, fixtures and pytest plugins that the tests of several subjects share."""
