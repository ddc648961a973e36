"""What the keywords of the core's classes switch on."""
