module fleetline/handler

go 1.27
