"""The race: which method trains the same model to the same loss first, over which link?"""
