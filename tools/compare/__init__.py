"""Several settings of a job on one stream: compared by the same examples, and searched for the best."""
