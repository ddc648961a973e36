"""What the keywords of the torch classes switch on, and their checks of a program."""
