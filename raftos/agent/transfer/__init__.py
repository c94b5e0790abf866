"""The program that copies volumes to and from the file store."""
