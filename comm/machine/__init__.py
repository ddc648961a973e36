"""What a host has: cores, addresses and routes to other hosts."""
