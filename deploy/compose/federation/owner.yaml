owner: compose
