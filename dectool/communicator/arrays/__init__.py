"""Arrays of any library as flat buffers, containers as one message, and buckets."""
