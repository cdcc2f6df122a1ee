"""The matrix of databases against limits: no acknowledged commit is lost, and each database works again."""
