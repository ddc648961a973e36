"""Training at the pace of a GPU: parameters, rounds and links are real, and steps sleep."""
